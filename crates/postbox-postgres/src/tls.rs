//! The TLS options of a connection string, and the client configuration that follows from them.
//!
//! A remote host defaults to `sslmode=verify-full`. No mode falls back from TLS to plain text.

use super::conninfo::ConnInfo;
use super::defaults::home_file;
use super::error::refused;
use super::verifier::{Trust, Verifier};
use postbox_engine::SourceError;
use postbox_input::{choice, text};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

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

/// Where the hosts of a connection string are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    UnixSocket,
    Loopback,
    Remote,
}

/// The options that the driver does not know. The files are read for each connection, so rotating them needs no restart.
pub(crate) struct TlsOptions {
    mode: Option<String>,
    root: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
    is_tls13_only: bool,
}

impl TlsOptions {
    pub(crate) fn take_from(info: &mut ConnInfo) -> TlsOptions {
        TlsOptions {
            mode: info.take("sslmode"),
            root: info.take("sslrootcert"),
            certificate: info.take("sslcert"),
            key: info.take("sslkey"),
            is_tls13_only: info.take("ssl_min_protocol_version").is_some_and(|v| v.eq_ignore_ascii_case("TLSv1.3")),
        }
    }

    pub(crate) fn mode(&self, reach: Reach) -> Result<TlsMode, SourceError> {
        // As in libpq, `sslrootcert` turns verification on.
        let encrypted = if self.root.is_some() { TlsMode::VerifyCa } else { TlsMode::Require };

        // `normalize` removes dashes, so `verify-full` arrives as `verifyfull`. Without a fallback, `allow` and
        // `prefer` must decide in advance: they encrypt unless the traffic stays on this machine.
        let mode = match self.mode.as_deref().map(choice::normalize).as_deref() {
            None | Some("allow" | "prefer") if reach == Reach::Loopback => TlsMode::Plain,
            None | Some("verifyfull") => TlsMode::VerifyFull,
            Some("disable") => TlsMode::Plain,
            Some("allow" | "prefer" | "require") => encrypted,
            Some("noverify") => TlsMode::Require,
            Some("verifyca") => TlsMode::VerifyCa,
            Some(_) => return Err(refused("invalid sslmode; hint: use verify-full, verify-ca, require or disable")),
        };

        Ok(if reach == Reach::UnixSocket { TlsMode::Plain } else { mode }) // the server offers no TLS on a socket
    }

    /// Checks the files that the options name.
    pub(crate) fn check(&self) -> Result<(), SourceError> {
        if self.root.is_some() {
            // Only the loading of the certificates can fail, so the value of `checks_name` does not matter.
            self.trust(false)?;
        }
        self.identity(&default_provider()).map(drop)
    }

    pub(crate) fn client_config(&self, mode: TlsMode) -> Result<ClientConfig, SourceError> {
        let provider = Arc::new(default_provider());
        let trust = if mode == TlsMode::Require { None } else { Some(self.trust(mode == TlsMode::VerifyFull)?) };
        // Unlike rustls's verifier, this one can skip the host name or the whole chain, as the weaker modes require.
        let verifier = Verifier { algorithms: provider.signature_verification_algorithms, trust };

        let versions = if self.is_tls13_only { &[&rustls::version::TLS13][..] } else { rustls::DEFAULT_VERSIONS };
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .expect("aws-lc supports TLS 1.2 and 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));

        Ok(match self.identity(&provider)? {
            // `with_client_auth_cert` would refuse an X.509 v1 certificate.
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        })
    }

    /// Trusts only `sslrootcert`. Without that option, trusts the system's certificates and libpq's default file.
    fn trust(&self, checks_name: bool) -> Result<Trust, SourceError> {
        let (file, uses_system) = match self.root.as_deref() {
            None => (home_file(".postgresql/root.crt"), true),
            Some("system") => (None, true),
            Some(path) => (Some(path.into()), false),
        };

        let mut roots = RootCertStore::empty();
        // The verifier accepts a pinned or X.509 v1 certificate only through the user's own file, so those roots are
        // kept apart.
        let mut own = Vec::new();
        if let Some(file) = file {
            own = certificates("sslrootcert", &file)?;
            for root in &own {
                roots.add(root.clone()).map_err(|error| unusable("sslrootcert", &file, error))?;
            }
        }
        if uses_system {
            roots.extend(system_roots().roots);
        }

        if roots.is_empty() {
            return Err(refused("no CA certificates found to verify the database server; hint: set sslrootcert=FILE"));
        }
        Ok(Trust { roots, own, checks_name })
    }

    /// The client certificate and its key, from the options or from libpq's default files.
    fn identity(&self, provider: &CryptoProvider) -> Result<Option<CertifiedKey>, SourceError> {
        let file = |given: &Option<String>, default| given.as_ref().map(PathBuf::from).or_else(|| home_file(default));
        let Some(certificate) = file(&self.certificate, ".postgresql/postgresql.crt") else { return Ok(None) };
        let Some(key) = file(&self.key, ".postgresql/postgresql.key") else {
            return Err(refused(format!(
                "the client certificate {} has no key; hint: set sslkey=FILE. If the file is the server's CA \
                 certificate, as with Prisma, rename sslcert to sslrootcert",
                certificate.display()
            )));
        };

        let bytes = text::read_bytes(&key).map_err(|error| unusable("sslkey", &key, error))?;
        // JDBC's keys are DER.
        let parsed = PrivateKeyDer::from_pem_slice(&bytes).ok().or_else(|| PrivateKeyDer::try_from(bytes).ok());
        let signer = parsed.and_then(|key| provider.key_provider.load_private_key(key).ok());
        let signer = signer.ok_or_else(|| unusable("sslkey", &key, "the file has no unencrypted private key"))?;

        Ok(Some(CertifiedKey::new(certificates("sslcert", &certificate)?, signer)))
    }
}

fn certificates(option: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, SourceError> {
    let pem = text::read_bytes(path).map_err(|error| unusable(option, path, error))?;
    match CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if certificates.is_empty() => Err(unusable(option, path, "the file has no PEM certificate")),
        parsed => parsed.map_err(|error| unusable(option, path, error)),
    }
}

fn unusable(option: &str, path: &Path, problem: impl Display) -> SourceError {
    refused(format!("{option} {}: {problem}", path.display()))
}

/// The system's CA certificates. Reading them costs more than a connection, so they are read at most once a minute.
fn system_roots() -> RootCertStore {
    const LIFETIME: Duration = Duration::from_secs(60);
    static CACHED: Mutex<Option<(Instant, RootCertStore)>> = Mutex::new(None);

    let mut cached = CACHED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, roots)) = cached.as_ref().filter(|(read_at, _)| read_at.elapsed() < LIFETIME) {
        return roots.clone();
    }

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    *cached = Some((Instant::now(), roots.clone()));
    roots
}
