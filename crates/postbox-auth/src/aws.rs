//! The AWS SDK's standard configuration chain, on the same TLS stack as the rest of postbox.

use aws_config::{BehaviorVersion, ConfigLoader, Region};
use aws_smithy_http_client::tls::Provider;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;

/// A loader for the SDK's default credential chain. Without `region`, the SDK's default region chain applies too.
pub fn loader(region: Option<&str>) -> ConfigLoader {
    let client = aws_smithy_http_client::Builder::new().tls_provider(Provider::Rustls(CryptoMode::Ring)).build_https();
    let loader = aws_config::defaults(BehaviorVersion::latest()).http_client(client);
    match region {
        Some(region) => loader.region(Region::new(region.to_owned())),
        None => loader,
    }
}
