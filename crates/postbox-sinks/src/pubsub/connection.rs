//! One gRPC connection to Pub/Sub, with the credentials for its calls.

use super::names::Project;
use crate::connector::Diagnosis;
use crate::error::root_cause;
use crate::link;
use crate::risks::AcceptedRisks;
use async_trait::async_trait;
use google_cloud_auth::credentials::{self, CacheableResource, Credentials};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Status};

pub(super) const CREDENTIALS_HINT: &str =
    "set `credentials_file` or GOOGLE_APPLICATION_CREDENTIALS, or attach a service account to the workload";
/// Pings find a dead connection, on which a pull would look like an empty subscription.
const PING_INTERVAL: Duration = Duration::from_secs(60);
/// A pull returns up to 10 MB of messages, and their acknowledgement ids.
const REPLY_BYTES_MAX: usize = 32 << 20;

/// Where and how the sink and the receiver connect.
#[derive(Clone)]
pub(super) struct Service {
    pub(super) project: Project,
    pub(super) endpoint: Endpoint,
    /// Without TLS, no credentials are looked up or sent.
    pub(super) tls: Option<ClientTlsConfig>,
    pub(super) credentials_file: Option<PathBuf>,
    /// Set if the endpoint is risky in production.
    pub(super) finding: Option<Diagnosis>,
    pub(super) accepted: AcceptedRisks,
}

pub(super) struct Connection {
    channel: Channel,
    /// Google's credentials stop refreshing their token after a permanent error, so each connection has new ones.
    credentials: Option<Credentials>,
}

#[async_trait]
impl link::Endpoint for Service {
    type Connection = Connection;

    fn name(&self) -> String {
        format!("Pub/Sub at {}", self.endpoint.uri().authority().map_or("", |authority| authority.as_str()))
    }

    async fn connect(&self) -> Result<Connection, String> {
        let unreachable = |error: tonic::transport::Error| {
            format!("{}; hint: check `region`, `endpoint` and the network", root_cause(&error))
        };
        let mut endpoint = self.endpoint.clone().http2_keep_alive_interval(PING_INTERVAL).http2_adaptive_window(true);
        if let Some(tls) = &self.tls {
            endpoint = endpoint.tls_config(tls.clone()).map_err(unreachable)?;
        }
        let channel = endpoint.connect().await.map_err(unreachable)?;

        let credentials = self.tls.as_ref().map(|_| find_credentials(self.credentials_file.as_deref()));
        let no_credentials = |cause| format!("{cause}; hint: {CREDENTIALS_HINT}");
        let connection = Connection { channel, credentials: credentials.transpose().map_err(no_credentials)? };
        // Fetching a token now makes bad credentials fail the connection, with their hint.
        connection.authorization().await.map_err(no_credentials)?;
        Ok(connection)
    }
}

/// Without a file, these are Google's application default credentials.
fn find_credentials(file: Option<&Path>) -> Result<Credentials, String> {
    let Some(file) = file else {
        return credentials::Builder::default().build().map_err(|error| format!("no Google credentials: {error}"));
    };

    let unusable = |cause: &dyn std::fmt::Display| format!("cannot use `credentials_file` {}: {cause}", file.display());
    let text = postbox_input::text::read_value(file).map_err(|error| unusable(&error))?;
    let json: serde_json::Value = serde_json::from_str(&text).map_err(|_| unusable(&"it is not JSON"))?;

    let built = match json["type"].as_str().unwrap_or_default() {
        "service_account" => credentials::service_account::Builder::new(json).build(),
        "external_account" => credentials::external_account::Builder::new(json).build(),
        "impersonated_service_account" => credentials::impersonated::Builder::new(json).build(),
        "authorized_user" => credentials::user_account::Builder::new(json).build(),
        _ => return Err(unusable(&"it has no known `type`")),
    };
    built.map_err(|error| unusable(&error))
}

impl Connection {
    async fn authorization(&self) -> Result<MetadataMap, String> {
        let Some(credentials) = &self.credentials else { return Ok(MetadataMap::new()) };
        match credentials.headers(Default::default()).await {
            Ok(CacheableResource::New { data, .. }) => Ok(MetadataMap::from_headers(data)),
            // This answers only a caller that passes the tag of its cached headers, and this one passes none.
            Ok(CacheableResource::NotModified) => Err("the Google credentials returned no token".into()),
            Err(error) => Err(format!("cannot get a Google access token: {}", root_cause(&error))),
        }
    }

    /// Calls a method such as `Publisher/Publish`. Google routes the call by `resource`, a field's name and its value.
    pub(super) async fn call<Q, R>(&self, method: &str, resource: (&str, &str), message: Q) -> Result<R, Status>
    where
        Q: prost::Message + 'static,
        R: prost::Message + Default + 'static,
    {
        let internal = |error: &(dyn Error + 'static)| Status::internal(root_cause(error));
        let mut metadata = self.authorization().await.map_err(Status::unauthenticated)?;
        let (field, value) = resource;
        let route = format!("{field}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
        metadata.insert("x-goog-request-params", route.parse().map_err(|error| internal(&error))?);
        let path = format!("/google.pubsub.v1.{method}").try_into().map_err(|error| internal(&error))?;

        let mut client = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(REPLY_BYTES_MAX);
        client.ready().await.map_err(|error| Status::unavailable(root_cause(&error)))?;
        let request = Request::from_parts(metadata, Default::default(), message);
        Ok(Box::pin(client.unary(request, path, tonic_prost::ProstCodec::default())).await?.into_inner())
    }
}

/// The status code and its cause, on one line.
pub(super) fn describe(status: &Status) -> String {
    let cause = status.source().map_or_else(|| status.message().replace('\n', " "), root_cause);
    format!("{:?}: {cause}", status.code())
}
