//! The dashboard: its API, its guards, and its pages in Chromium.

mod api;
pub(crate) mod browser;
mod groups;
mod guards;
pub(crate) mod sources;
mod streams;
mod tenants;

use crate::support::harness::{DEADLINE, Running};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;

const OPENAPI: &str = include_str!("../../../../postbox-relay/dashboard/openapi.json");
const TOKEN: &str = "token-for-changes";
const READ_TOKEN: &str = "token-for-reading";

pub(crate) fn tokens() -> String {
    format!("token = '{TOKEN}'\nread_token = '{READ_TOKEN}'")
}

/// Percent-encodes the value of a query parameter.
fn encode(text: &str) -> String {
    String::from_iter(text.bytes().map(|byte| format!("%{byte:02x}")))
}

/// The dashboard of a relay, or of `postbox dashboard`.
pub(crate) struct Client {
    address: String,
}

struct Response {
    status: u16,
    head: String,
    body: String,
}

impl Client {
    pub(crate) fn of(process: &Running) -> Client {
        let line = process.stderr.wait_for("dashboard: http://");
        let (_, url) = line.split_once("http://").unwrap();
        Client { address: url.split('/').next().unwrap().into() }
    }

    /// Sends `request`, such as `GET /`. The headers replace the default host and content type.
    /// The request is written by hand, so that a test controls each header. The dashboard closes the connection after
    /// responding.
    fn send(&self, request: &str, headers: &[(&str, &str)], body: &str) -> Response {
        let length = body.len().to_string();
        let defaults = [("host", &*self.address), ("content-type", "application/json"), ("content-length", &length)];
        let all = std::collections::BTreeMap::from_iter(defaults.iter().chain(headers).copied());
        let headers = String::from_iter(all.iter().map(|(name, value)| format!("{name}: {value}\r\n")));

        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n{body}").as_bytes()).unwrap();

        let mut text = String::new();
        // A server that refuses a body without reading it resets the connection after its response.
        let _ = stream.read_to_string(&mut text);
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        // The status code follows the nine bytes of "HTTP/1.1 ".
        Response { status: head[9..12].parse().unwrap(), head: head.into(), body: body.into() }
    }

    /// Calls the API, and asserts the status and that the response matches the OpenAPI document.
    fn call(&self, method: &str, path: &str, body: &str, status: u16) -> Value {
        let response = self.send(&format!("{method} /api/v1/{path}"), &[], body);
        assert_eq!(response.status, status, "{method} {path}: {}", response.body);

        let body = response.body.parse().unwrap();
        assert_documented(&method.to_lowercase(), path, status, &body);
        body
    }

    pub(crate) fn get(&self, path: &str) -> Value {
        self.call("GET", path, "", 200)
    }

    pub(crate) fn post(&self, path: &str, body: &Value, status: u16) -> Value {
        self.call("POST", path, &body.to_string(), status)
    }
}

/// Asserts that a response's body matches the schema that the OpenAPI document gives for its route and status.
pub(crate) fn assert_documented(method: &str, path: &str, status: u16, body: &Value) {
    let mut document: Value = OPENAPI.parse().unwrap();
    let segments = Vec::from_iter(path.split('?').next().unwrap().split('/'));
    let matches = |template: &str| {
        let parts = Vec::from_iter(template[1..].split('/'));
        parts.len() == segments.len()
            && parts.iter().zip(&segments).all(|(part, given)| part == given || part.starts_with('{'))
    };

    let (_, route) = document["paths"].as_object().unwrap().iter().find(|(template, _)| matches(template)).unwrap();
    let response =
        route[method]["responses"].get(status.to_string()).unwrap_or(&document["components"]["responses"]["Error"]);

    // With this reference at its root, the whole document serves as the response's schema.
    document["$ref"] = response["content"]["application/json"]["schema"]["$ref"].clone();
    forbid_other_fields(&mut document);
    jsonschema::validate(&document, body)
        .unwrap_or_else(|error| panic!("{method} {path}: {}: {error}\n{body}", error.instance_path()));
}

/// Clients must accept new fields, but the document must describe all that exist today.
fn forbid_other_fields(schema: &mut Value) {
    if schema.get("properties").is_some() {
        schema["additionalProperties"] = json!(false);
    }
    match schema {
        Value::Object(fields) => {
            for field in fields.values_mut() {
                forbid_other_fields(field);
            }
        }
        Value::Array(items) => {
            for item in items {
                forbid_other_fields(item);
            }
        }
        _ => {}
    }
}
