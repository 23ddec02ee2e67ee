//! Fetches tokens with the OAuth 2.0 client credentials grant (RFC 6749, section 4.4).

mod response;

use super::config::redacted_url;
use super::{AuthError, ClientAuth, OidcConfig, Token, TokenFuture, TokenProvider};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use secrecy::{ExposeSecret, SecretString};
use std::time::{Duration, SystemTime};
use url::{Host, Url, form_urlencoded};

/// Shorter than the token source's timeout, so that the error can name the endpoint.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Far more than any token needs. It bounds memory if the URL points at something else.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(super) struct Oidc {
    config: OidcConfig,
    url: Url,
    client: reqwest::Client,
}

impl Oidc {
    pub(super) fn new(config: &OidcConfig) -> Result<Oidc, AuthError> {
        let url = parse_url(config)?;
        if config.client_id.is_empty() {
            return Err(AuthError::new("`client_id` is empty", "set it to the client's id at the identity provider"));
        }
        for (name, value) in &config.extensions {
            check_extension(name, value)?;
        }
        // This only reports a bad secret at startup. Each request reads it again, so that its file can be rotated.
        read_secret(config)?;

        let client = http_client(config, &url)?;
        Ok(Oidc { config: config.clone(), url, client })
    }

    async fn request_token(&self) -> Result<Token, AuthError> {
        let config = &self.config;
        let secret = read_secret(config)?;
        let secret = secret.expose_secret();
        let endpoint = redacted_url(&config.token_url);

        let mut request = self.client.post(self.url.clone()).body(form(config, secret));
        request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").header(ACCEPT, "application/json");
        let encoded_id = form_encode(&config.client_id);
        let encoded_secret = form_encode(secret);
        if config.client_auth == ClientAuth::Basic {
            request = request.basic_auth(&encoded_id, Some(&encoded_secret));
        }

        let unreachable = |error: reqwest::Error| {
            let hint = "check `token_url`, the network, and `ca_file` if the endpoint has a private CA";
            AuthError::new(format!("token endpoint {endpoint} cannot be reached"), hint).caused_by(error.without_url())
        };
        // The lifetime counts from before the request, so that a slow response cannot extend it.
        let requested_at = SystemTime::now();
        let mut reply = request.send().await.map_err(unreachable)?;

        let mut body = Vec::new();
        while body.len() < RESPONSE_BYTES_MAX
            && let Some(chunk) = reply.chunk().await.map_err(unreachable)?
        {
            body.extend_from_slice(&chunk);
        }

        if !reply.status().is_success() {
            // The response may echo the secret in any of these forms, and the error must show none of them.
            let basic = STANDARD.encode(format!("{encoded_id}:{encoded_secret}"));
            return Err(response::refusal(&endpoint, reply.status(), &body, &[secret, &encoded_secret, &basic]));
        }

        let token = response::token(&endpoint, &body, &config.client_id, requested_at)?;
        Ok(Token { extensions: config.extensions.clone(), ..token })
    }
}

impl TokenProvider for Oidc {
    fn fetch(&self) -> TokenFuture<'_> {
        Box::pin(self.request_token())
    }
}

fn form(config: &OidcConfig, secret: &str) -> String {
    let in_body = config.client_auth == ClientAuth::Post;
    let fields = [
        ("grant_type", Some("client_credentials")),
        ("scope", config.scope.as_deref()),
        ("audience", config.audience.as_deref()),
        ("client_id", in_body.then_some(config.client_id.as_str())),
        ("client_secret", in_body.then_some(secret)),
    ];
    let present = fields.into_iter().filter_map(|(name, value)| Some((name, value?)));
    form_urlencoded::Serializer::new(String::new()).extend_pairs(present).finish()
}

/// RFC 6749 requires this encoding of the id and the secret inside HTTP Basic authentication.
fn form_encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

fn parse_url(config: &OidcConfig) -> Result<Url, AuthError> {
    let Some(url) = Url::parse(&config.token_url).ok().filter(|url| matches!(url.scheme(), "http" | "https")) else {
        let hint = "use the form \"https://login.example.com/oauth2/token\"";
        return Err(AuthError::new("`token_url` is not an HTTP or HTTPS URL", hint));
    };

    if !url.username().is_empty() || url.password().is_some() {
        return Err(AuthError::new("`token_url` contains credentials", "set `client_id` and `client_secret` instead"));
    }

    let exposes_secret = url.scheme() == "http" && !is_loopback(&url);
    if exposes_secret && !config.allow_http {
        let problem = format!("`token_url` {} would receive the secret in plain text", redacted_url(&config.token_url));
        return Err(AuthError::new(problem, "use https, or set allow_http = true if you accept unencrypted traffic"));
    }
    Ok(url)
}

/// Applies the syntax of RFC 7628, section 3.1, which librdkafka would otherwise enforce only when a token arrives.
fn check_extension(name: &str, value: &str) -> Result<(), AuthError> {
    let is_alphabetic = name.bytes().all(|byte| byte.is_ascii_alphabetic());
    if name.is_empty() || name == "auth" || !is_alphabetic {
        let hint = "use only ASCII letters, as in `logicalCluster`; `auth` is reserved";
        return Err(AuthError::new(format!("`extensions`: {name:?} is not a valid name"), hint));
    }

    let is_printable = value.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ');
    if value.is_empty() || !is_printable {
        return Err(AuthError::new(format!("`extensions`: {name} has an invalid value"), "use printable ASCII text"));
    }
    Ok(())
}

fn read_secret(config: &OidcConfig) -> Result<SecretString, AuthError> {
    const HINT: &str = "set either `client_secret` or `client_secret_file`";
    let secret = match (&config.client_secret, &config.client_secret_file) {
        (Some(_), Some(_)) => return Err(AuthError::new("the client secret is set twice", HINT)),
        (None, None) => return Err(AuthError::new("the client secret is missing", HINT)),
        (Some(secret), None) => secret.clone(),
        (None, Some(file)) => {
            let text = postbox_input::text::read_value(file).map_err(|error| {
                let problem = format!("cannot read `client_secret_file` {}", file.display());
                AuthError::new(problem, "check the path and its permissions").caused_by(error)
            })?;
            text.into()
        }
    };

    if secret.expose_secret().is_empty() {
        return Err(AuthError::new("the client secret is empty", "check `client_secret` or `client_secret_file`"));
    }
    Ok(secret)
}

fn http_client(config: &OidcConfig, url: &Url) -> Result<reqwest::Client, AuthError> {
    let mut client = reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none()) // A redirect could send the secret to another host.
        .pool_max_idle_per_host(0) // Requests are minutes apart, so an idle connection would be stale.
        .timeout(REQUEST_TIMEOUT)
        .user_agent(concat!("postbox/", env!("CARGO_PKG_VERSION")));
    // Plain HTTP is allowed on loopback, so a proxy from the environment could see the secret.
    if is_loopback(url) {
        client = client.no_proxy();
    }

    if let Some(file) = &config.ca_file {
        let unusable =
            || AuthError::new(format!("cannot use `ca_file` {}", file.display()), "provide a PEM certificate");
        let pem = postbox_input::text::read_bytes(file).map_err(|error| unusable().caused_by(error))?;
        let certificates = reqwest::Certificate::from_pem_bundle(&pem).map_err(|error| unusable().caused_by(error))?;
        if certificates.is_empty() {
            return Err(unusable());
        }
        client = client.tls_certs_only(certificates);
    }

    client.build().map_err(|error| {
        AuthError::new("cannot create the HTTP client", "install CA certificates, or set `ca_file`").caused_by(error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(url: &str) -> OidcConfig {
        OidcConfig { client_secret: Some("hunter2".into()), ..OidcConfig::new(url, "relay") }
    }

    #[test]
    fn invalid_oidc_options_are_refused_with_a_hint() {
        let valid = || at("https://login.invalid/token");
        let no_secret = || OidcConfig { client_secret: None, ..valid() };
        let with_file = |config| OidcConfig { client_secret_file: Some("/nonexistent".into()), ..config };
        let extension =
            |name: &str, value: &str| OidcConfig { extensions: [(name.into(), value.into())].into(), ..valid() };
        for (config, expected) in [
            (at("login.invalid/hunter2"), "not an HTTP or HTTPS URL"),
            (at("https://relay:hunter2@login.invalid"), "contains credentials"),
            (at("http://login.invalid/token?key=hunter2"), "http://login.invalid/token would receive the secret"),
            (OidcConfig { client_id: String::new(), ..valid() }, "`client_id` is empty"),
            (no_secret(), "is missing"),
            (OidcConfig { client_secret: Some("".into()), ..valid() }, "is empty"),
            (with_file(no_secret()), "`client_secret_file` /nonexistent"),
            (with_file(valid()), "set twice"),
            (extension("logical_cluster", "a"), "not a valid name"),
            (extension("auth", "a"), "not a valid name"),
            (extension("logicalCluster", "a\u{1}b"), "invalid value"),
            (OidcConfig { ca_file: Some("/dev/null".into()), ..valid() }, "`ca_file` /dev/null"),
        ] {
            let text = Oidc::new(&config).err().expect(expected).to_string();
            assert!(text.contains(expected) && text.contains("; hint: ") && !text.contains("hunter2"), "{text}");
        }

        for allowed in [at("http://[::1]:1/"), OidcConfig { allow_http: true, ..at("http://login.invalid") }] {
            parse_url(&allowed).unwrap();
        }
    }

    #[test]
    fn the_oidc_form_holds_the_secret_only_on_request() {
        let config = OidcConfig {
            audience: Some("a&b".into()),
            scope: Some("read write".into()),
            ..at("https://login.invalid")
        };
        let common = "grant_type=client_credentials&scope=read+write&audience=a%26b";
        assert_eq!(form(&config, "s="), common);

        let config = OidcConfig { client_auth: ClientAuth::Post, ..config };
        assert_eq!(form(&config, "s="), format!("{common}&client_id=relay&client_secret=s%3D"));
    }
}
