//! Checks every request before it reaches a route, and adds the security headers. SECURITY.md explains each rule.

use super::App;
use super::error::ApiError;
use crate::config::{DashboardSection, Secret};
use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use std::net::IpAddr;
use std::sync::Arc;
use subtle::ConstantTimeEq;

/// Has room for the ids of the largest group of dead events.
const BODY_BYTES_MAX: usize = 128 << 10;
const URI_BYTES_MAX: usize = 8 << 10;

const RESPONSE_HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cache-control", "no-store"),
    // Idle browsers must not use up the connections, and a connection's lifetime must not end within a request.
    ("connection", "close"),
];

/// What a request's token allows.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Access {
    Read,
    Change,
}

/// Combines the routes. Only `api` needs a token, because `public` holds no data.
pub(super) fn protect(app: &Arc<App>, api: Router<Arc<App>>, public: Router<Arc<App>>) -> Router<Arc<App>> {
    api.layer(from_fn_with_state(app.clone(), authorize))
        .merge(public)
        .fallback(async || ApiError::new(StatusCode::NOT_FOUND, "no such route").hint("see /api/v1/openapi.json"))
        .method_not_allowed_fallback(async || {
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "the route does not take this method")
        })
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn_with_state(app.clone(), check_and_add_headers))
}

async fn check_and_add_headers(State(app): State<Arc<App>>, request: Request, next: Next) -> Response {
    let mut response = match check_request(&app.section, &request) {
        Ok(()) => next.run(request).await,
        Err(error) => error.into_response(),
    };

    for (name, value) in RESPONSE_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// A value that is not text counts as empty instead of absent, because an absent header passes `is_cross_site`.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

fn check_request(section: &DashboardSection, request: &Request) -> Result<(), ApiError> {
    if request.uri().path_and_query().is_some_and(|uri| uri.as_str().len() > URI_BYTES_MAX) {
        return Err(ApiError::new(StatusCode::URI_TOO_LONG, format!("the URL is longer than {URI_BYTES_MAX} bytes")));
    }

    let host = header_text(request.headers(), "host").unwrap_or_default();
    if !host.parse().is_ok_and(|authority: Authority| is_known_host(section, authority.host())) {
        let error =
            ApiError::new(StatusCode::MISDIRECTED_REQUEST, "the dashboard is not configured for this host name");
        return Err(error.hint("add the name to dashboard.hosts, or use an IP address"));
    }
    Ok(())
}

/// A page of another site can point its own name at this address (DNS rebinding), so names must be configured.
fn is_known_host(section: &DashboardSection, host: &str) -> bool {
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let mut known_names = section.hosts.iter().map(String::as_str).chain(["localhost"]);
    is_address || known_names.any(|name| name.eq_ignore_ascii_case(host))
}

/// Browsers state where a request comes from. Other clients send neither header.
fn is_cross_site(headers: &HeaderMap) -> bool {
    match (header_text(headers, "sec-fetch-site"), header_text(headers, "origin")) {
        // "none" means that the user made the request directly, for example from the address bar.
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin.split_once("://").map(|(_, host)| host) != header_text(headers, "host"),
        (None, None) => false,
    }
}

async fn authorize(State(app): State<Arc<App>>, mut request: Request, next: Next) -> Response {
    if is_cross_site(request.headers()) {
        return ApiError::new(StatusCode::FORBIDDEN, "the API does not accept requests from other sites")
            .into_response();
    }

    let Some(access) = access(&app.section, request.headers()) else {
        let error = ApiError::new(StatusCode::UNAUTHORIZED, "the token is missing or wrong");
        let error = error.hint("send dashboard.token or dashboard.read_token as `Authorization: Bearer TOKEN`");
        return ([(header::WWW_AUTHENTICATE, "Bearer")], error).into_response();
    };

    let only_reads = [Method::GET, Method::HEAD].contains(request.method());
    if access == Access::Read && !only_reads {
        return ApiError::new(StatusCode::FORBIDDEN, "this token may only read")
            .hint("use dashboard.token")
            .into_response();
    }

    request.extensions_mut().insert(access);
    next.run(request).await
}

fn access(section: &DashboardSection, headers: &HeaderMap) -> Option<Access> {
    // The configuration allows a dashboard without a token only on a loopback address, and without `hosts`.
    if !section.has_token() {
        return Some(Access::Change);
    }

    let (scheme, given) = header_text(headers, "authorization")?.split_once(' ')?;
    let is_given = |token: &Option<Secret>| {
        let is_equal = |token: &Secret| token.expose_secret().as_bytes().ct_eq(given.trim().as_bytes()).into();
        scheme.eq_ignore_ascii_case("bearer") && token.as_ref().is_some_and(is_equal)
    };

    let may_change = is_given(&section.token);
    let may_read = is_given(&section.read_token);
    if may_change {
        Some(Access::Change)
    } else if may_read {
        Some(Access::Read)
    } else {
        None
    }
}
