//! Parses a libpq connection string into the driver's configuration and the TLS settings, which `session` uses.
//!
//! A remote host defaults to `sslmode=verify-full`. `allow` and `prefer` are rejected, because they can silently fall
//! back to plain text. Errors never include the URL, which may contain a password.

use super::conninfo::ConnInfo;
use super::error::refused;
use postbox_engine::SourceError;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::error::Error as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

/// The effective `sslmode` of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsMode {
    Plain,
    /// Encrypts without verifying the server's certificate.
    Require,
    /// Verifies the certificate chain, but not the host name.
    VerifyCa,
    VerifyFull,
}

/// The connection settings, parsed from a URL or a key/value string.
pub(crate) struct Target {
    pub(crate) config: Config,
    pub(crate) tls_mode: TlsMode,
    root_cert: Option<String>,
}

impl Target {
    /// # Errors
    /// `Refused` if the URL is invalid or its password file cannot be read. The message never contains the password.
    pub(crate) fn parse(url: &str) -> Result<Target, SourceError> {
        let unreadable = || {
            refused(
                "invalid database URL; hint: use postgres://USER:PASSWORD@HOST:PORT/DATABASE, with characters \
                 such as @ : / % in the password percent-encoded",
            )
        };
        let mut info = ConnInfo::parse(url).ok_or_else(unreadable)?;
        // The driver knows neither `verify-full`, nor `sslrootcert`, nor a password file.
        let (mode, root_cert, password_file) =
            (info.take("sslmode"), info.take("sslrootcert"), info.take("password_file"));
        let password = info.take_bytes("password");
        let mut config = Config::from_str(&info.keywords()).map_err(|error| match error.source() {
            // The driver's error quotes an option name, which could be part of a password that has an unencoded @.
            Some(option) if url.contains("://") && url.matches('@').count() <= 1 => refused(format!(
                "invalid database URL: {option}; hint: use postgres://USER:PASSWORD@HOST:PORT/DATABASE"
            )),
            _ => unreadable(),
        })?;
        password.map(|password| config.password(password));
        if let Some(file) = password_file {
            let password = std::fs::read_to_string(&file);
            let password =
                password.map_err(|e| refused(format!("cannot read the database password file {file}: {e}")))?;
            config.password(password.trim_end_matches(['\r', '\n']));
        }
        let addresses = config.get_hostaddrs().to_vec();
        if config.get_hosts().is_empty() {
            addresses.iter().for_each(|address| _ = config.host(address.to_string()));
        }
        if config.get_hosts().is_empty() {
            config.host("127.0.0.1");
        }
        let (hosts, ports) = (config.get_hosts().len(), config.get_ports().len());
        if !addresses.is_empty() && addresses.len() != hosts {
            return Err(refused(format!(
                "the database URL has {hosts} hosts and {} addresses; hint: give one hostaddr per host",
                addresses.len()
            )));
        }
        if ports > 1 && ports != hosts {
            return Err(refused(format!(
                "the database URL has {hosts} hosts and {ports} ports; hint: give one port per host, or one for \
                 all"
            )));
        }
        let local = config.get_hosts().iter().all(is_local) && addresses.iter().all(IpAddr::is_loopback);
        let tls_mode = match mode.as_deref() {
            None if local => TlsMode::Plain,
            None | Some("verify-full") => TlsMode::VerifyFull,
            Some("disable") => TlsMode::Plain,
            Some("require") if root_cert.is_none() => TlsMode::Require,
            Some("require" | "verify-ca") => TlsMode::VerifyCa, // as in libpq when sslrootcert is set
            Some("allow" | "prefer") => {
                return Err(refused(
                    "sslmode=allow and sslmode=prefer are not supported, because they can fall back to plain \
                     text; hint: use verify-full, verify-ca, require or disable",
                ));
            }
            Some(_) => return Err(refused("invalid sslmode; hint: use verify-full, verify-ca, require or disable")),
        };
        config.ssl_mode(if tls_mode == TlsMode::Plain { SslMode::Disable } else { SslMode::Require });
        Ok(Target { config, tls_mode, root_cert })
    }

    /// # Errors
    /// `Refused` if the `sslrootcert` file cannot be used.
    pub(crate) fn check(&self) -> Result<(), SourceError> {
        if self.root_cert.is_some() && self.tls_mode != TlsMode::Plain { self.roots().map(drop) } else { Ok(()) }
    }

    /// Returns a separate configuration for each host.
    pub(crate) fn hosts(&self) -> Vec<Config> {
        let all = &self.config;
        let one = |n: usize| {
            let mut one = Config::new();
            all.get_user().map(|user| one.user(user));
            all.get_password().map(|password| one.password(password));
            all.get_dbname().map(|name| one.dbname(name));
            all.get_options().map(|options| one.options(options));
            all.get_application_name().map(|name| one.application_name(name));
            match &all.get_hosts()[n] {
                Host::Tcp(name) => one.host(name),
                #[cfg(unix)]
                Host::Unix(directory) => one.host_path(directory),
            };
            all.get_hostaddrs().get(n).map(|address| one.hostaddr(*address));
            all.get_ports().get(n).or(all.get_ports().first()).map(|port| one.port(*port));
            all.get_connect_timeout().map(|time| one.connect_timeout(*time));
            all.get_tcp_user_timeout().map(|time| one.tcp_user_timeout(*time));
            all.get_keepalives_interval().map(|time| one.keepalives_interval(time));
            all.get_keepalives_retries().map(|retries| one.keepalives_retries(retries));
            one.keepalives(all.get_keepalives()).keepalives_idle(all.get_keepalives_idle());
            one.ssl_mode(all.get_ssl_mode()).ssl_negotiation(all.get_ssl_negotiation());
            one.load_balance_hosts(all.get_load_balance_hosts());
            one.channel_binding(all.get_channel_binding()).target_session_attrs(all.get_target_session_attrs());
            one
        };
        (0..all.get_hosts().len()).map(one).collect()
    }

    /// The path of the Unix socket, if the only host is a socket directory.
    pub(crate) fn socket(&self) -> Option<PathBuf> {
        let port = self.config.get_ports().first().unwrap_or(&5432);
        match self.config.get_hosts() {
            [Host::Unix(directory)] => Some(directory.join(format!(".s.PGSQL.{port}"))),
            _ => None,
        }
    }

    /// Formats the hosts and ports for messages.
    pub(crate) fn endpoints(&self) -> String {
        let ports = self.config.get_ports();
        let endpoint = |(n, host): (usize, &Host)| {
            let port = ports.get(n).or(ports.first()).unwrap_or(&5432);
            match host {
                Host::Tcp(name) => format!("{name}:{port}"),
                Host::Unix(directory) => format!("{} (port {port})", directory.display()),
            }
        };
        self.config.get_hosts().iter().enumerate().map(endpoint).collect::<Vec<_>>().join(", ")
    }

    /// Builds the TLS settings. They always use ring, regardless of the process's default crypto provider.
    pub(crate) fn tls(&self) -> Result<ClientConfig, SourceError> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3");
        if self.tls_mode == TlsMode::Require {
            let verifier = Arc::new(AnyHostVerifier { provider, chain: None });
            return Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth());
        }
        let roots = Arc::new(self.roots()?);
        if self.tls_mode == TlsMode::VerifyCa {
            let chain = WebPkiServerVerifier::builder_with_provider(roots, provider.clone())
                .build()
                .map_err(|e| refused(format!("sslrootcert: {e}")))?;
            let verifier = Arc::new(AnyHostVerifier { provider, chain: Some(chain) });
            return Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth());
        }
        Ok(builder.with_root_certificates(roots).with_no_client_auth())
    }

    fn roots(&self) -> Result<RootCertStore, SourceError> {
        let mut roots = RootCertStore::empty();
        if let Some(path) = self.root_cert.as_deref().filter(|r| *r != "system") {
            let unreadable = |e: &dyn std::fmt::Display| refused(format!("sslrootcert {path}: {e}"));
            for certificate in CertificateDer::pem_file_iter(path).map_err(|e| unreadable(&e))? {
                roots.add(certificate.map_err(|e| unreadable(&e))?).map_err(|e| unreadable(&e))?;
            }
        } else if self.tls_mode != TlsMode::Plain {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        if roots.is_empty() && self.tls_mode != TlsMode::Plain {
            return Err(refused("no CA certificates found to verify the database server; hint: set sslrootcert=FILE"));
        }
        Ok(roots)
    }
}

fn is_local(host: &Host) -> bool {
    match host {
        Host::Tcp(name) => {
            name == "localhost" || name.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
        }
        #[cfg(unix)]
        Host::Unix(_) => true,
    }
}

/// The verifier for `sslmode=require` and `verify-ca`. Checks handshake signatures, and the certificate chain if
/// `chain` is set. Never checks the host name.
#[derive(Debug)]
struct AnyHostVerifier {
    provider: Arc<CryptoProvider>,
    chain: Option<Arc<WebPkiServerVerifier>>,
}

impl ServerCertVerifier for AnyHostVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(chain) = &self.chain else { return Ok(ServerCertVerified::assertion()) };
        match chain.verify_server_cert(end_entity, intermediates, name, ocsp, now) {
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            verdict => verdict,
        }
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Returns the hosts, ports and database name of a URL, which identify the database regardless of the credentials.
pub(crate) fn database_address(url: &str) -> Option<String> {
    let target = Target::parse(url).ok()?;
    let database = target.config.get_dbname().or(target.config.get_user()).unwrap_or_default();
    Some(format!("{}/{database}", target.endpoints()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tls_mode(url: &str) -> TlsMode {
        Target::parse(url).map(|t| t.tls_mode).unwrap()
    }

    #[test]
    fn case_t1_tls_is_verified_in_full_unless_the_url_says_otherwise() {
        assert_eq!(tls_mode("postgres://u@db.example.org/shop"), TlsMode::VerifyFull);
        assert_eq!(tls_mode("host=db.example.org user=u sslmode=require"), TlsMode::Require);
        assert_eq!(tls_mode("postgres://u@db/shop?sslmode=require&sslrootcert=%2Fca.pem"), TlsMode::VerifyCa);
        assert_eq!(tls_mode("postgres://u@db/shop?sslmode=disable"), TlsMode::Plain);
        assert_eq!(tls_mode("postgres://u@127.0.0.1:5433/shop"), TlsMode::Plain);
        assert_eq!(tls_mode("postgres://u@127.0.0.1/shop?sslmode=verify-full"), TlsMode::VerifyFull);
        for mode in ["prefer", "allow"] {
            let error = Target::parse(&format!("postgres://u@127.0.0.1/shop?sslmode={mode}")).err().unwrap();
            assert!(error.message.contains("plain text"), "{error}");
        }
    }

    #[test]
    fn case_t2_a_bad_url_is_explained_without_its_password() {
        for (url, expected) in [
            ("postgres://u:p@ss:/%word@h/d", "percent-encoded"),
            ("postgres://u:p@x?hunter2=1@h/d", "percent-encoded"),
            ("host=h port=x password=hunter2", "percent-encoded"),
            ("postgres://u:hunter2@h:port/d", "invalid value for option `port`"),
            ("postgres://u:hunter2@h/d?sslmod=require", "unknown option `sslmod`"),
        ] {
            let error = Target::parse(url).err().unwrap();
            assert!(!error.message.contains("hunter2") && !error.message.contains("word@"), "{error}");
            assert!(error.message.contains(expected), "{error}");
        }
        assert_eq!(
            Target::parse("postgres://u:p%40ss%3A%2F%25word@h/d").unwrap().config.get_password(),
            Some(&b"p@ss:/%word"[..])
        );
    }
}
