//! The relay's HTTP server: `/metrics` for Prometheus, and `/readyz` and `/livez` for health probes. The routes read
//! the monitors' cached state. They need no authentication, change nothing, and expose no payload, key, id or secret.

pub(crate) mod connection_limit;
mod consumer_metrics;
mod delivery_metrics;
mod metrics;
mod tenant_metrics;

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

/// The default port, which spells POST on a telephone keypad.
const DEFAULT_PORT: u16 = 7678;
/// Up to this many relays on one host get consecutive ports. Further relays get an ephemeral port.
const PORTS_MAX: u16 = 100;

/// Enough concurrent connections for scrapers, probes and operators.
const CONNECTIONS_MAX: usize = 64;

/// Binds the HTTP address before the streams start. Returns `None` if HTTP is off.
///
/// # Errors
/// The configured address cannot be bound, or no local port is free.
pub(crate) async fn bind(listen: Option<Listen>) -> Result<Option<TcpListener>, Failure> {
    let listener = match listen {
        Some(Listen::Off) => return Ok(None),
        Some(Listen::At(address)) => TcpListener::bind(address).await.map_err(|error| {
            Failure::failed(format!("http.listen: cannot listen on {address}: {error}")).remedy(
                "set a free address of this host, or \"off\"; if http.listen is unset, the relay picks a free port",
            )
        })?,
        None => bind_first_free().await?,
    };

    let address = listener.local_addr()?;
    tracing::info!("http://{address}/metrics, /readyz and /livez");
    Ok(Some(listener))
}

async fn bind_first_free() -> Result<TcpListener, Failure> {
    let bind_port = |port| TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    for port in DEFAULT_PORT..DEFAULT_PORT + PORTS_MAX {
        if let Ok(listener) = bind_port(port).await {
            return Ok(listener);
        }
    }

    let ephemeral = bind_port(0).await;
    ephemeral.map_err(|error| {
        Failure::failed(format!("no free port on 127.0.0.1 for HTTP: {error}")).remedy("set http.listen = \"off\"")
    })
}

/// Serves requests until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, monitors: Arc<[Monitor]>) {
    let routes = Router::new()
        .route("/metrics", get(metrics::metrics))
        .route("/readyz", get(readyz))
        .route("/livez", get(async || "the relay runs\n"))
        .with_state(monitors);

    if let Err(error) = axum::serve(connection_limit::LimitedListener::new(listener, CONNECTIONS_MAX), routes).await {
        tracing::warn!(%error, "the HTTP server stopped");
    }
}

/// Responds with 200, or with 503 and one reason for each stream that is not ready.
async fn readyz(State(monitors): State<Arc<[Monitor]>>) -> impl IntoResponse {
    let reasons: Vec<Reason> = monitors.iter().flat_map(|monitor| monitor.observations().reasons).collect();
    let status = if reasons.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let text = format!("{:#}\n", serde_json::json!({ "ready": reasons.is_empty(), "reasons": reasons }));
    (status, [(CONTENT_TYPE, "application/json")], text)
}
