//! The AWS SDK's standard configuration chain, on the same TLS stack as the rest of postbox.

use aws_config::{BehaviorVersion, ConfigLoader, Region};
use aws_smithy_http_client::proxy::ProxyConfig;
use aws_smithy_http_client::tls::Provider;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::{Builder, Connector};
use aws_smithy_runtime_api::client::http::{
    HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpClient, SharedHttpConnector,
};
use aws_smithy_runtime_api::client::orchestrator::HttpRequest;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;

/// A loader for the SDK's default credential chain. Without `region`, the SDK's default region chain applies too.
/// Requests follow `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, except those for the host's own credentials.
pub fn loader(region: Option<&str>) -> ConfigLoader {
    let client = Routes { proxied: client(ProxyConfig::from_env()), direct: client(ProxyConfig::disabled()) };
    let loader = aws_config::defaults(BehaviorVersion::latest()).http_client(client);
    match region {
        Some(region) => loader.region(Region::new(region.to_owned())),
        None => loader,
    }
}

fn client(proxy: ProxyConfig) -> SharedHttpClient {
    Builder::new().build_with_connector_fn(move |settings, components| {
        let mut builder = Connector::builder().proxy_config(proxy.clone());
        builder.set_connector_settings(settings.cloned());
        builder.set_sleep_impl(components.and_then(RuntimeComponents::sleep_impl));
        builder.tls_provider(Provider::Rustls(CryptoMode::AwsLc)).build()
    })
}

/// Sends each request either through the proxy or directly.
#[derive(Debug)]
struct Routes<T> {
    proxied: T,
    direct: T,
}

impl HttpClient for Routes<SharedHttpClient> {
    fn http_connector(&self, settings: &HttpConnectorSettings, components: &RuntimeComponents) -> SharedHttpConnector {
        SharedHttpConnector::new(Routes {
            proxied: self.proxied.http_connector(settings, components),
            direct: self.direct.http_connector(settings, components),
        })
    }
}

impl HttpConnector for Routes<SharedHttpConnector> {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        if is_host_local(request.uri()) { self.direct.call(request) } else { self.proxied.call(request) }
    }
}

/// EC2, ECS and EKS serve credentials at these addresses. A proxy would answer with those of its own host.
fn is_host_local(uri: &str) -> bool {
    uri.starts_with("http://169.254.") || uri.starts_with("http://[fd00:ec2:")
}
