//! The dashboard's files, which are compiled into the binary as they are.

use super::App;
use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use std::sync::Arc;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! asset {
    ($file:literal, $content_type:expr) => {
        asset!(concat!("/", $file), $file, $content_type)
    };
    ($route:expr, $file:literal, $content_type:expr) => {
        ($route, $content_type, include_str!(concat!("../../dashboard/", $file)))
    };
}

/// Each route with its content type and content.
const ASSETS: &[(&str, &str, &str)] = &[
    asset!("/", "index.html", HTML),
    asset!("/api/v1/openapi.json", "openapi.json", "application/json"),
    asset!("style.css", CSS),
    asset!("icon.svg", "image/svg+xml"),
    asset!("app.js", SCRIPT),
    asset!("api.js", SCRIPT),
    asset!("dom.js", SCRIPT),
    asset!("format.js", SCRIPT),
    asset!("actions.js", SCRIPT),
    asset!("charts.js", SCRIPT),
    asset!("overview.js", SCRIPT),
    asset!("tenant.js", SCRIPT),
    asset!("tenants.js", SCRIPT),
    asset!("consumer.js", SCRIPT),
    asset!("events.js", SCRIPT),
    asset!("event-table.js", SCRIPT),
    asset!("event.js", SCRIPT),
    asset!("dead-letters.js", SCRIPT),
    asset!("operations.js", SCRIPT),
    asset!("vendor/uplot.js", SCRIPT),
    asset!("vendor/uplot.css", CSS),
];

pub(super) fn routes() -> Router<Arc<App>> {
    ASSETS.iter().fold(Router::new(), |routes, &(route, content_type, content)| {
        routes.route(route, get(async move || ([(CONTENT_TYPE, content_type)], content)))
    })
}
