//! Host name checks of `sslmode=verify-full`, in handshakes with an in-memory server. `openssl` makes the certificates.
//!
//! The certificates imitate Cloud SQL's, whose DNS name ends in a dot. rustls skips such a name as malformed, so `Verifier`
//! compares it itself. These tests show that this exception accepts nothing else.

use super::{Trust, Verifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, ClientConnection, Error, RootCertStore, ServerConfig, ServerConnection};
use std::process::Command;
use std::sync::Arc;

const HOST: &str = "1-abc.us-central1.sql.goog";
const ABSOLUTE_HOST: &str = "1-abc.us-central1.sql.goog.";

/// Prints the certificates of a server, an intermediate CA and a root CA, and then the server's key.
const CERTIFICATES: &str = r#"
    folder=$(mktemp -d)
    trap 'rm -r "$folder"' EXIT
    cd "$folder"
    new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2'
    $new -subj /CN=root -keyout root.key -out root.pem
    $new -subj /CN=ca -keyout ca.key -out ca.pem -CA root.pem -CAkey root.key $CA_OPTIONS
    $new -subj /CN=project:instance -keyout db.key -out db.pem -CA ca.pem -CAkey ca.key \
        -addext basicConstraints=CA:FALSE -addext "subjectAltName=$NAMES"
    cat db.pem ca.pem root.pem db.key"#;

struct Server {
    config: Arc<ServerConfig>,
    root: CertificateDer<'static>,
}

impl Server {
    /// `names` are the certificate's alternative names, and `ca_options` are further `openssl` options for its issuer.
    fn new(names: &str, ca_options: &str) -> Server {
        let mut shell = Command::new("sh");
        shell.args(["-ec", CERTIFICATES]).env("NAMES", names).env("CA_OPTIONS", ca_options);
        let output = shell.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        let mut chain = Vec::from_iter(CertificateDer::pem_slice_iter(&output.stdout).map(Result::unwrap));
        let root = chain.pop().unwrap();
        let key = PrivateKeyDer::from_pem_slice(&output.stdout).unwrap();

        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        Server { config: Arc::new(config), root }
    }

    /// Runs a handshake with a client that expects `host` and trusts only `root`.
    fn handshake(&self, host: &'static str, root: &CertificateDer<'static>) -> Result<(), Error> {
        let name = ServerName::try_from(host).unwrap();
        let mut client = ClientConnection::new(Arc::new(verify_full(root)), name).unwrap();
        let mut server = ServerConnection::new(self.config.clone()).unwrap();

        let mut hello: Vec<u8> = Vec::new();
        client.write_tls(&mut hello).unwrap();
        server.read_tls(&mut hello.as_slice()).unwrap();
        server.process_new_packets().unwrap();

        while server.wants_write() {
            let mut reply: Vec<u8> = Vec::new();
            server.write_tls(&mut reply).unwrap();
            client.read_tls(&mut reply.as_slice()).unwrap();
            client.process_new_packets()?;
        }

        assert!(!client.is_handshaking(), "TLS 1.3 needs one round trip");
        Ok(())
    }
}

fn verify_full(root: &CertificateDer<'static>) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(root.clone()).unwrap();
    // `own` lists the roots that come from the user's file, as opposed to the system's.
    let trust = Trust { roots, own: vec![root.clone()], checks_name: true };

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = Verifier { algorithms: provider.signature_verification_algorithms, trust: Some(trust) };
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth()
}

#[test]
fn a_trailing_dot_is_optional_on_both_sides() {
    for name in [ABSOLUTE_HOST, HOST] {
        let server = Server::new(&format!("DNS:other.example.,DNS:{name}"), "");

        for host in [HOST, ABSOLUTE_HOST, "1-ABC.us-central1.SQL.goog"] {
            assert_eq!(server.handshake(host, &server.root), Ok(()), "{name} for {host}");
        }
    }
}

#[test]
fn other_names_are_refused() {
    for (names, host) in [
        ("DNS:1-abc.us-central1.sql.goog.", "2-abc.us-central1.sql.goog"),
        ("DNS:1-abc.us-central1.sql.goog.", "2-abc.us-central1.sql.goog."),
        ("DNS:1-abc.us-central1.sql.goog.", "us-central1.sql.goog"),
        ("DNS:1-abc.us-central1.sql.goog.", "db.1-abc.us-central1.sql.goog"),
        ("DNS:1-abc.us-central1.sql.goog.", "1-abc.us-central1.sql.goog.example"),
        // Only one trailing dot is optional.
        ("DNS:1-abc.us-central1.sql.goog..", HOST),
        ("DNS:1-abc.us-central1.sql.goog..", ABSOLUTE_HOST),
        // The comparison for names with a trailing dot does not expand wildcards.
        ("DNS:*.us-central1.sql.goog.", HOST),
        // A host name needs a DNS entry, and an IP address needs an IP entry.
        ("URI:1-abc.us-central1.sql.goog.", HOST),
        ("DNS:127.0.0.1.", "127.0.0.1"),
    ] {
        let server = Server::new(names, "");

        let error = server.handshake(host, &server.root).unwrap_err();

        let is_mismatch = matches!(error, Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }));
        assert!(is_mismatch, "{names} for {host}: {error}");
    }
}

#[test]
fn a_matching_name_needs_a_trusted_chain() {
    let server = Server::new(&format!("DNS:{ABSOLUTE_HOST}"), "");
    let other = Server::new("DNS:other.example", "");

    for host in [HOST, ABSOLUTE_HOST] {
        let error = server.handshake(host, &other.root).unwrap_err();
        assert!(matches!(error, Error::InvalidCertificate(_)), "{host}: {error}");
    }
}

/// Both constraints forbid the host. rustls refuses a malformed name under an issuer with any constraint on DNS names.
#[test]
fn name_constraints_apply_despite_a_trailing_dot() {
    for constraint in ["excluded;DNS:sql.goog", "permitted;DNS:other.example"] {
        let server = Server::new(&format!("DNS:{ABSOLUTE_HOST}"), &format!("-addext nameConstraints={constraint}"));

        let error = server.handshake(HOST, &server.root).unwrap_err();

        assert!(matches!(error, Error::InvalidCertificate(_)), "{constraint}: {error}");
    }
}
