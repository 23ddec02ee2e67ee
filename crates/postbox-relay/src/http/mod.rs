//! The relay over HTTP: `/metrics` for Prometheus, `/readyz` and `/livez` for who starts and ends processes. All three are
//! for anybody who can reach the address: they carry no payload, key, id or secret, and change nothing.

mod few;
mod metrics;

use crate::config::Listen;
use crate::failure::Failure;
use crate::monitor::{Monitor, Reason};
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::TcpListener;

/// The port where nobody chose one: POST on a telephone.
const PORT: u16 = 7678;
/// So many relays on one machine have neighbouring ports; more get any.
const PORTS_MAX: u16 = 100;

/// Connections at once: a few scrapers and probes, and people.
const CONNECTIONS_MAX: usize = 64;

/// Takes the address, before anything else is begun. `None`: nobody wants one.
///
/// # Errors
/// The configured address cannot be had.
pub(crate) async fn bind(listen: Option<Listen>) -> Result<Option<TcpListener>, Failure> {
    let listener = match listen {
        Some(Listen::Off) => return Ok(None),
        Some(Listen::At(address)) => TcpListener::bind(address).await.map_err(|error| {
            Failure::failed(format!("http.listen: cannot listen at {address}: {error}")).remedy(
                "name a free address of this machine, or \"off\"; without one the relay takes a free port by itself",
            )
        })?,
        None => first_free().await?,
    };
    let address = listener.local_addr()?;
    tracing::info!("http://{address}/metrics, /readyz and /livez");
    Ok(Some(listener))
}

async fn first_free() -> Result<TcpListener, Failure> {
    let at = |port| TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    for port in PORT..PORT + PORTS_MAX {
        if let Ok(listener) = at(port).await {
            return Ok(listener);
        }
    }
    let any = at(0).await;
    any.map_err(|error| {
        Failure::failed(format!("no port of 127.0.0.1 is free for HTTP: {error}")).remedy("http.listen = \"off\"")
    })
}

/// Answers until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, monitors: Arc<[Monitor]>) {
    let routes = Router::new()
        .route("/metrics", get(metrics::metrics))
        .route("/readyz", get(readyz))
        .route("/livez", get(async || "the relay runs\n"))
        .with_state(monitors);
    if let Err(error) = axum::serve(few::Few::new(listener, CONNECTIONS_MAX), routes).await {
        tracing::warn!(%error, "HTTP has ended");
    }
}

/// 200, or 503 with one reason for each stream whose events do not flow.
async fn readyz(State(monitors): State<Arc<[Monitor]>>) -> impl IntoResponse {
    let reasons: Vec<Reason> = monitors.iter().flat_map(|watch| watch.seen().reasons).collect();
    let status = if reasons.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let text = format!("{:#}\n", serde_json::json!({ "ready": reasons.is_empty(), "reasons": reasons }));
    (status, [(CONTENT_TYPE, "application/json")], text)
}
