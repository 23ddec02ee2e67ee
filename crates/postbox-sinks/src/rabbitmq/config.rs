//! The RabbitMQ sink's options, and the address, credentials and TLS settings that follow from them.

use super::connection::Endpoint;
use super::message::is_short_string;
use crate::connector::{InvalidOption, check_range};
use crate::secret::SecretUrl;
use crate::settings::{read_secret, secret};
use crate::units::{show_size, size};
use lapin::uri::{AMQPScheme, AMQPUri};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use secrecy::{ExposeSecret, SecretString};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const URL_HINT: &str = "write amqp://user@host:5672/vhost or amqps://..., and percent-encode special characters";

/// The table `[stream.NAME.rabbitmq]`. The configuration reference describes its keys.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RabbitMqConfig {
    url: Option<SecretUrl>,
    url_file: Option<PathBuf>,
    #[serde(default)]
    pub(super) exchange: String,
    #[serde(default, deserialize_with = "secret")]
    password: Option<SecretString>,
    password_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    certificate_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    #[serde(default = "default_message_bytes_max", deserialize_with = "size")]
    pub(super) message_bytes_max: usize,
}

/// The default `max_message_size` of RabbitMQ 4.
fn default_message_bytes_max() -> usize {
    16 << 20
}

impl RabbitMqConfig {
    /// Checks the values without reading files.
    pub(super) fn check(&self) -> Result<(), InvalidOption> {
        if !is_short_string(&self.exchange) {
            let problem = "is longer than 255 bytes or contains a NUL";
            return Err(InvalidOption::new("exchange", problem, "`rabbitmqctl list_exchanges` shows the names"));
        }
        // No server allows more than 512 MiB.
        check_range("message_bytes_max", self.message_bytes_max, 1 << 10..=512 << 20, show_size)
    }

    pub(super) fn endpoint(&self) -> Result<Endpoint, String> {
        let inline = self.url.as_ref().map(|url| SecretString::from(url.expose_secret()));
        let url = read_secret("url", inline.as_ref(), self.url_file.as_deref())?
            .ok_or_else(|| format!("neither `url` nor `url_file` is set; hint: {URL_HINT}"))?;
        // The parser's error could quote a part of the password.
        let mut uri: AMQPUri =
            url.expose_secret().parse().map_err(|_| format!("`url` is invalid; hint: {URL_HINT}"))?;
        // A trailing slash formally names the empty virtual host, but users mean the default one.
        if uri.vhost.is_empty() {
            uri.vhost = "/".into();
        }
        if let Some(password) = read_secret("password", self.password.as_ref(), self.password_file.as_deref())? {
            uri.authority.userinfo.password = password.expose_secret().into();
        }
        let has_tls_files = self.ca_file.is_some() || self.certificate_file.is_some() || self.key_file.is_some();
        let tls = match uri.scheme {
            AMQPScheme::AMQPS => Some(self.tls()?.into()),
            AMQPScheme::AMQP if has_tls_files => {
                return Err("a TLS file is set, but `url` is not encrypted; hint: start it with amqps://".into());
            }
            AMQPScheme::AMQP => None,
        };
        Ok(Endpoint::new(uri, tls))
    }

    fn tls(&self) -> Result<ClientConfig, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.ca_file {
            Some(file) => certificates("ca_file", file)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        if roots.is_empty() {
            return Err("found no CA certificate; hint: set `ca_file` to a PEM file of certificates".into());
        }
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| format!("cannot set up TLS: {error}"))?
            .with_root_certificates(roots);
        match (&self.certificate_file, &self.key_file) {
            (None, None) => Ok(builder.with_no_client_auth()),
            (Some(certificate), Some(key)) => {
                let key = PrivateKeyDer::from_pem_file(key).map_err(|_| {
                    format!("cannot read `key_file` {}; hint: give a readable, unencrypted PEM key", key.display())
                })?;
                builder.with_client_auth_cert(certificates("certificate_file", certificate)?, key).map_err(|error| {
                    format!("cannot use `certificate_file`: {error}; hint: check that `key_file` belongs to it")
                })
            }
            _ => Err("only one of `certificate_file` and `key_file` is set; hint: set both".into()),
        }
    }
}

fn certificates(key: &str, file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    CertificateDer::pem_file_iter(file)
        .and_then(Iterator::collect)
        .map_err(|error| format!("cannot read `{key}` {}: {error}; hint: give a PEM file", file.display()))
}
