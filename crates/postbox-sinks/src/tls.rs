//! The options `ca_file`, `certificate_file` and `key_file`, which several sinks share.

use crate::credential_files::read_bytes;
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use std::path::Path;
use std::sync::Arc;

#[derive(Clone, Copy)]
pub(crate) struct TlsFiles<'a> {
    pub(crate) ca: Option<&'a Path>,
    pub(crate) certificate: Option<&'a Path>,
    pub(crate) key: Option<&'a Path>,
}

impl TlsFiles<'_> {
    pub(crate) fn any(self) -> bool {
        self.ca.or(self.certificate).or(self.key).is_some()
    }

    /// Refuses TLS files for a URL without TLS, which would look encrypted in the configuration.
    pub(crate) fn refuse(self, tls_scheme: &str) -> Result<(), String> {
        if self.any() {
            return Err(format!("a TLS file is set, but `url` is not encrypted; hint: start it with {tls_scheme}://"));
        }
        Ok(())
    }

    /// Reads the files. Without `ca_file`, the system's certificates verify the server.
    pub(crate) fn client_config(self) -> Result<ClientConfig, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match self.ca {
            Some(file) => certificates("ca_file", file)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        if roots.is_empty() {
            return Err("found no CA certificate; hint: set `ca_file` to a PEM file of certificates".into());
        }

        let builder = builder_with_roots(roots)?;
        match (self.certificate, self.key) {
            (None, None) => Ok(builder.with_no_client_auth()),
            (Some(certificate), Some(key)) => {
                let key = private_key(key)?;
                let chain = certificates("certificate_file", certificate)?;
                builder.with_client_auth_cert(chain, key).map_err(|error| {
                    format!("cannot use `certificate_file`: {error}; hint: check that `key_file` belongs to it")
                })
            }
            _ => Err("only one of `certificate_file` and `key_file` is set; hint: set both".into()),
        }
    }
}

fn builder_with_roots(roots: RootCertStore) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let builder =
        builder.with_safe_default_protocol_versions().map_err(|error| format!("cannot set up TLS: {error}"))?;
    Ok(builder.with_root_certificates(roots))
}

/// A configuration without roots, for an HTTP client that uses no TLS and would otherwise need the system's certificates.
pub(crate) fn config_without_roots() -> Result<ClientConfig, String> {
    Ok(builder_with_roots(RootCertStore::empty())?.with_no_client_auth())
}

fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let key = read_bytes(file).ok().and_then(|pem| PrivateKeyDer::from_pem_slice(&pem).ok());
    key.ok_or_else(|| format!("cannot read `key_file` {}; hint: give a readable, unencrypted PEM key", file.display()))
}

fn certificates(key: &str, file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    read_bytes(file)
        .map_err(pem::Error::Io)
        .and_then(|pem| CertificateDer::pem_slice_iter(&pem).collect())
        .map_err(|error| format!("cannot read `{key}` {}: {error}; hint: give a PEM file", file.display()))
}
