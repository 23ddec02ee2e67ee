//! The HTTP API of Confluent's Schema Registry, which Apicurio, Karapace and Redpanda also serve.

use super::options::{Format, Reference, RegistryOptions};
use crate::reloading::Reloading;
use crate::settings::read_secret;
use crate::tls::TlsFiles;
use percent_encoding::percent_decode_str;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{RequestBuilder, StatusCode};
use secrecy::{ExposeSecret, SecretString};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use url::Url;

const TIMEOUT: Duration = Duration::from_secs(10);
const MEDIA_TYPE: &str = "application/vnd.schemaregistry.v1+json";

/// Far above a normal reply: Confluent Cloud allows a schema 1 MB. A reply that is cut off here fails to parse.
const REPLY_BYTES_MAX: usize = 16 << 20;

/// Limits the requests for one schema, even if each reply refers to a further name.
const REFERENCES_MAX: usize = 200;

const URL_HINT: &str = "write https://HOST:PORT, with /apis/ccompat/v7 for Apicurio, or v6 for its old releases";

/// The registry's explanation is cut to this length, because it can quote a whole schema.
const MESSAGE_CHARS_MAX: usize = 500;

/// Values of `error_code` in the registry's replies.
const ACCESS_DENIED: u64 = 40301;
const SUBJECT_NOT_FOUND: u64 = 40401;
const VERSION_NOT_FOUND: u64 = 40402;
const SCHEMA_NOT_FOUND: u64 = 40403;

/// A schema as the registry stores it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Definition {
    pub(super) schema: String,
    /// Confluent omits it for Avro.
    #[serde(rename = "schemaType")]
    pub(super) format: Option<Format>,
    #[serde(default, skip_serializing_if = "no_references")]
    pub(super) references: Option<Vec<Reference>>,
}

fn no_references(references: &Option<Vec<Reference>>) -> bool {
    references.as_ref().is_none_or(Vec::is_empty)
}

#[derive(Deserialize)]
pub(super) struct Registered {
    pub(super) id: u32,
    #[serde(flatten)]
    pub(super) definition: Definition,
}

#[derive(Deserialize)]
struct Id {
    id: u32,
}

/// Confluent's serializers apply a schema's rules, which can encrypt fields. postbox applies none.
fn has_rules(reply: &serde_json::Value) -> bool {
    let rules = ["domainRules", "encodingRules"].map(|kind| reply["ruleSet"][kind].as_array());
    rules.into_iter().flatten().flatten().any(|rule| rule["disabled"] != true)
}

/// Why the registry could not supply or store a schema.
#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// The subject, the version or the schema does not exist.
    Missing,
    /// The registry has refused this schema, with this explanation.
    Refused(String),
    /// The credentials are valid, but not for this subject or schema. The text includes a hint.
    Forbidden(String),
    /// The registry cannot be used at all. The text includes a hint.
    Unavailable(String),
}

enum Login {
    Anonymous,
    Password(String, SecretString),
    Token(SecretString),
}

pub(super) struct Client {
    http: reqwest::Client,
    /// Has no credentials.
    base: Url,
    /// Read for each request. Requests are rare, because schemas are cached.
    login: Reloading<Login>,
}

impl Client {
    pub(super) fn new(options: &RegistryOptions) -> Result<Client, String> {
        let url = Url::parse(options.url.expose_secret()).ok();
        let url =
            url.filter(|url| matches!(url.scheme(), "http" | "https") && url.query().or(url.fragment()).is_none());
        let mut base = url.ok_or_else(|| format!("`url` is invalid; hint: {URL_HINT}"))?;
        let login = Reloading::new(&(options.clone(), base.clone()), |(options, url)| login(options, url))?;
        // These calls cannot fail for an HTTP URL.
        let _ = base.set_username("");
        let _ = base.set_password(None);

        let files = TlsFiles {
            ca: options.ca_file.as_deref(),
            certificate: options.certificate_file.as_deref(),
            key: options.key_file.as_deref(),
        };
        let tls = match base.scheme() {
            "https" => files.client_config()?,
            // Plain HTTP would ignore the TLS files, so setting one is an error. It needs no root certificates either.
            _ => files.refuse("https").and_then(|()| crate::tls::config_without_roots())?,
        };

        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .redirect(reqwest::redirect::Policy::none())
            .timeout(TIMEOUT)
            .user_agent(concat!("postbox/", env!("CARGO_PKG_VERSION")));
        let http = http.build().map_err(|error| format!("cannot create the HTTP client: {error}"))?;
        Ok(Client { http, base, login })
    }

    /// Shows that the URL leads to a registry that accepts the credentials.
    pub(super) async fn check(&self) -> Result<(), String> {
        // The subject need not exist. `Missing` and `Forbidden` also come only from a registry that has accepted the login.
        match self.get::<serde::de::IgnoredAny>(&["subjects", "postbox-check", "versions"]).await {
            Err(Fault::Unavailable(error)) => Err(error),
            _ => Ok(()),
        }
    }

    /// The id of a schema that is registered under the subject.
    pub(super) async fn look_up(&self, subject: &str, definition: &Definition) -> Result<u32, Fault> {
        self.post(&["subjects", subject], definition).await
    }

    pub(super) async fn register(&self, subject: &str, definition: &Definition) -> Result<u32, Fault> {
        self.post(&["subjects", subject, "versions"], definition).await
    }

    pub(super) async fn version(&self, subject: &str, version: i64) -> Result<Registered, Fault> {
        self.get(&["subjects", subject, "versions", &version.to_string()]).await
    }

    /// `kind` is `ids` or `guids`.
    pub(super) async fn schema(&self, kind: &str, id: &str) -> Result<Definition, Fault> {
        self.get(&["schemas", kind, id]).await
    }

    /// The names and texts of all schemas that a definition refers to, directly or not.
    pub(super) async fn imports(&self, definition: &Definition) -> Result<Vec<(String, String)>, Fault> {
        let mut wanted = definition.references.clone().unwrap_or_default();
        let mut imports = Vec::<(String, String)>::new();
        while let Some(Reference { name, subject, version }) = wanted.pop() {
            if imports.iter().any(|(known, _)| *known == name) {
                continue;
            }

            // Old messages can need a soft-deleted version.
            let url = self.url(&["subjects", &subject, "versions", &version.to_string()]);
            let request = self.http.get(format!("{url}?deleted=true"));
            let found = match self.send::<Registered>(request).await {
                _ if imports.len() == REFERENCES_MAX => Err(Fault::Refused("it has too many references".into())),
                Err(Fault::Missing) => Err(Fault::Refused(format!("its reference {subject} has no version {version}"))),
                found => found,
            }?;

            wanted.extend(found.definition.references.unwrap_or_default());
            imports.push((name, found.definition.schema));
        }
        Ok(imports)
    }

    fn url(&self, path: &[&str]) -> Url {
        let mut url = self.base.clone();
        url.path_segments_mut().expect("an HTTP URL has a path").pop_if_empty().extend(path);
        url
    }

    async fn get<T: DeserializeOwned>(&self, path: &[&str]) -> Result<T, Fault> {
        self.send(self.http.get(self.url(path))).await
    }

    async fn post(&self, path: &[&str], definition: &Definition) -> Result<u32, Fault> {
        let body = serde_json::to_vec(definition).expect("a definition is valid JSON");
        let request = self.http.post(self.url(path)).header(CONTENT_TYPE, MEDIA_TYPE).body(body);
        self.send(request).await.map(|Id { id }| id)
    }

    async fn send<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, Fault> {
        let unavailable = |cause: &str, hint: &str| {
            Fault::Unavailable(format!("the schema registry at {} {cause}; hint: {hint}", self.base.authority()))
        };
        let unreachable = |error: reqwest::Error| {
            unavailable(&format!("is unavailable: {}", crate::error::root_cause(&error)), "check `url` and the network")
        };

        let request = self.authorized(request).map_err(Fault::Unavailable)?;
        let mut response =
            request.header(ACCEPT, format!("{MEDIA_TYPE}, application/json")).send().await.map_err(unreachable)?;

        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(unreachable)?.filter(|_| body.len() < REPLY_BYTES_MAX) {
            body.extend(chunk);
        }

        let status = response.status();
        let not_a_registry = || unavailable(&format!("answered {status}, but not as a registry does"), URL_HINT);
        if status.is_success() {
            let reply = serde_json::from_slice(&body).map_err(|_| not_a_registry())?;
            if has_rules(&reply) {
                return Err(Fault::Refused(
                    "it has rules, such as field encryption, which postbox cannot apply".into(),
                ));
            }
            return serde_json::from_value(reply).map_err(|_| not_a_registry());
        }

        let error: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = error["message"].as_str().unwrap_or_default().replace(char::is_control, " ");
        let message = String::from_iter(message.chars().take(MESSAGE_CHARS_MAX));
        Err(match (status, error["error_code"].as_u64()) {
            // Any server answers 404 for a wrong path.
            (StatusCode::NOT_FOUND, Some(SUBJECT_NOT_FOUND | VERSION_NOT_FOUND | SCHEMA_NOT_FOUND)) => Fault::Missing,
            (StatusCode::CONFLICT | StatusCode::UNPROCESSABLE_ENTITY, Some(_)) => Fault::Refused(message),
            (StatusCode::FORBIDDEN, Some(ACCESS_DENIED)) => Fault::Forbidden(format!(
                "the schema registry at {} has denied access: {message}; hint: grant these credentials access to the subject",
                self.base.authority()
            )),
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => {
                unavailable(&format!("answered {status}"), "check the credentials and their permissions")
            }
            (StatusCode::NOT_FOUND, _) => not_a_registry(),
            _ => unavailable(&format!("answered {status} {message}"), "see the registry's log"),
        })
    }

    fn authorized(&self, request: RequestBuilder) -> Result<RequestBuilder, String> {
        Ok(match &*self.login.reload()? {
            Login::Anonymous => request,
            Login::Password(user, password) => request.basic_auth(user, Some(password.expose_secret())),
            Login::Token(token) => request.bearer_auth(token.expose_secret()),
        })
    }
}

fn login(options: &RegistryOptions, url: &Url) -> Result<Login, String> {
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let user = options.username.clone().or_else(|| Some(decode(url.username())).filter(|user| !user.is_empty()));
    let password = read_secret("password", options.password.as_ref(), options.password_file.as_deref())?;
    let password = password.or(url.password().map(|text| decode(text).into()));
    let token = read_secret("token", options.token.as_ref(), options.token_file.as_deref())?;

    match (user, password, token) {
        (None, None, None) => Ok(Login::Anonymous),
        (Some(user), Some(password), None) => Ok(Login::Password(user, password)),
        (None, None, Some(token)) => Ok(Login::Token(token)),
        _ => {
            Err("the login is incomplete or ambiguous; hint: set `username` and `password_file`, or only `token_file`"
                .into())
        }
    }
}
