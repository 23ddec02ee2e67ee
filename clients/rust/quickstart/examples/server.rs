//! The code of the section "Idempotent requests" in docs/libraries/rust.md, as a program.

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::from_fn_with_state;
use axum::routing::post;
use axum::{Json, Router};
use postbox::Event;
use postbox::axum::{Receipts, Tx, once};
use shop::OrderPlaced;
use sqlx::PgPool;
use tokio::net::TcpListener;

/// An authentication layer would insert this into the request's extensions.
#[derive(Clone)]
struct User(String);

fn authenticated_user(request: &Parts) -> String {
    request.extensions.get::<User>().map_or(String::new(), |user| user.0.clone())
}

fn router(pool: PgPool) -> Router {
    let receipts = Receipts::new(pool, "order.place").tenant(authenticated_user);
    Router::new().route("/orders", post(place).layer(from_fn_with_state(receipts, once)))
}

async fn place(mut tx: Tx, Json(order): Json<OrderPlaced>) -> Result<StatusCode, StatusCode> {
    let event = Event::of(&order).map_err(|_| StatusCode::BAD_REQUEST)?;
    postbox::publish(&mut tx, &event).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(StatusCode::CREATED)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let port = std::env::var("PORT").map_or(Ok(8080), |port| port.parse())?;
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;

    Ok(axum::serve(listener, router(pool)).await?)
}
