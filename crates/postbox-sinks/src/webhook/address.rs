//! Validates webhook URLs and blocks private addresses, to prevent server-side request forgery (SSRF).
//!
//! Host names are filtered inside the HTTP client's resolver. The client connects to exactly the addresses that were
//! checked, so DNS rebinding cannot bypass the filter.

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use url::{Host, Url};

/// A DNS resolver that drops private addresses unless they are allowed.
pub(super) struct Resolver {
    pub(super) allow_private: bool,
}

/// The error for a host that has only private addresses.
#[derive(Debug, thiserror::Error)]
#[error("{0} is a private address; hint: set allow_private = true to allow loopback and private networks")]
pub(super) struct PrivateAddress(String);

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let allow_private = self.allow_private;
        Box::pin(async move {
            let addresses = resolve(name.as_str(), allow_private).await?;
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

type AnyError = Box<dyn std::error::Error + Send + Sync>;

async fn resolve(name: &str, allow_private: bool) -> Result<Vec<SocketAddr>, AnyError> {
    let all: Vec<SocketAddr> = tokio::net::lookup_host((name, 0)).await?.collect();
    let allowed: Vec<SocketAddr> = all.iter().copied().filter(|a| allow_private || !is_private(a.ip())).collect();
    if allowed.is_empty() && !all.is_empty() {
        return Err(PrivateAddress(name.to_owned()).into());
    }
    Ok(allowed)
}

/// Checks a host name that a proxy will resolve again. The proxy may choose any address, so all must be public.
pub(super) async fn check_proxied_name(name: &str) -> Result<(), AnyError> {
    if tokio::net::lookup_host((name, 0)).await?.any(|address| is_private(address.ip())) {
        return Err(PrivateAddress(name.to_owned()).into());
    }
    Ok(())
}

/// Parses and validates a URL. IP literals are checked here because they never reach the resolver.
pub(super) fn check_url(text: &str, allow_private: bool) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|e| format!("invalid URL: {e}"))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(format!("unsupported URL scheme {:?}; hint: use https or http", url.scheme()));
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("the URL contains credentials, which could leak into logs; \
                    hint: remove them, and set an Authorization header in `headers`"
            .into());
    }

    let address = match url.host() {
        None => return Err("the URL has no host".into()),
        Some(Host::Domain(_)) => None,
        Some(Host::Ipv4(ip)) => Some(IpAddr::V4(ip)),
        Some(Host::Ipv6(ip)) => Some(IpAddr::V6(ip)),
    };
    match address {
        Some(ip) if !allow_private && is_private(ip) => Err(PrivateAddress(ip.to_string()).to_string()),
        _ => Ok(url),
    }
}

/// Whether the address is loopback, private, link-local (cloud metadata), shared, benchmarking, documentation,
/// multicast or reserved. An IPv6 address that embeds an IPv4 address is classified by the embedded address.
pub(super) fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => is_private_v4(ip),
        IpAddr::V6(ip) => is_private_v6(ip),
    }
}

fn is_private_v4(ip: Ipv4Addr) -> bool {
    let [a, b, c, _] = ip.octets();
    matches!(
        (a, b, c),
        (0 | 10 | 127 | 224.., ..) // this network, private, loopback, multicast and reserved
            | (100, 64..=127, _) // carrier-grade NAT
            | (169, 254, _) // link-local
            | (172, 16..=31, _) // private
            | (192, 168, _) // private
            | (192, 0, 0 | 2) // protocol assignments and documentation
            | (192, 88, 99) // 6to4 relays
            | (198, 18 | 19, _) // benchmarking
            | (198, 51, 100) // documentation
            | (203, 0, 113) // documentation
    )
}

fn is_private_v6(ip: Ipv6Addr) -> bool {
    let embeds_private = |high: u16, low: u16| {
        let [a, b] = high.to_be_bytes();
        let [c, d] = low.to_be_bytes();
        is_private_v4(Ipv4Addr::new(a, b, c, d))
    };

    match ip.segments() {
        // IPv4-mapped and IPv4-compatible addresses. :: and ::1 embed addresses in 0.0.0.0/8.
        [0, 0, 0, 0, 0, 0xffff | 0, high, low] => embeds_private(high, low),
        // NAT64
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] => embeds_private(high, low),
        // 6to4
        [0x2002, high, low, ..] => embeds_private(high, low),
        [first, second, ..] => {
            let is_global_unicast = first >> 13 == 1; // 2000::/3
            let is_documentation = first == 0x2001 && second == 0xdb8;
            let is_teredo = first == 0x2001 && second == 0;
            !is_global_unicast || is_documentation || is_teredo
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_private_and_public_addresses() {
        for ip in [
            "127.0.0.1",
            "127.255.0.9",
            "0.0.0.0",
            "10.1.2.3",
            "172.16.0.1",
            "172.31.255.255",
            "192.168.1.1",
            "169.254.169.254",
            "100.64.0.1",
            "198.18.0.1",
            "224.0.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "fe80::1",
            "fd00::1",
            "fc00::1",
            "ff02::1",
            "::ffff:127.0.0.1",
            "::ffff:10.0.0.1",
            "64:ff9b::7f00:1",
            "2002:7f00:1::1",
            "2001:db8::1",
            "::7f00:1",
        ] {
            assert!(is_private(ip.parse().unwrap()), "{ip}");
        }

        for ip in
            ["1.1.1.1", "172.15.0.1", "172.32.0.1", "100.63.0.1", "192.167.1.1", "2606:4700::1111", "::ffff:8.8.8.8"]
        {
            assert!(!is_private(ip.parse().unwrap()), "{ip}");
        }
    }

    #[test]
    fn private_addresses_are_refused_however_they_are_spelled() {
        for text in [
            "http://127.0.0.1/",
            "http://127.1/",
            "http://0x7f000001/",
            "http://2130706433/",
            "http://0177.0.0.1/",
            "http://[::1]/",
            "http://[::ffff:127.0.0.1]/",
            "https://169.254.169.254/latest/meta-data",
        ] {
            assert!(check_url(text, false).unwrap_err().contains("allow_private = true"), "{text}");
            check_url(text, true).unwrap();
        }

        for text in ["ftp://a/", "file:///etc/passwd", "https://", "nonsense", "https://u:p@example.org/"] {
            let error = check_url(text, true).unwrap_err();
            assert!(!error.contains("u:p"), "{error}");
        }
    }

    #[tokio::test]
    async fn the_resolver_blocks_private_hosts() {
        let error = resolve("localhost", false).await.unwrap_err();
        assert!(error.downcast_ref::<PrivateAddress>().is_some(), "{error}");

        assert!(!resolve("localhost", true).await.unwrap().is_empty());
    }
}
