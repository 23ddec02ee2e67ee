//! Waits for PostgreSQL's notification of new events, on a connection outside the pool that the handlers use.
//!
//! `LISTEN` lasts as long as the server session, and a pooler passes that session on to other clients. So the worker listens
//! only if the connection is direct, or if the application says that the session is its own.

use super::wake::Wake;
use ::sqlx::postgres::{PgListener, PgPoolOptions};
use ::sqlx::{Error, Executor, PgPool, Row};
use std::hash::{BuildHasher, RandomState};

/// Notifies `wake` whenever the consumer has new events. Never returns.
pub(super) async fn listen(pool: &PgPool, consumer: &str, is_own_session: bool, wake: &Wake) {
    let name = format!("postbox listener {:016x}", RandomState::new().hash_one(consumer));
    let options = (*pool.connect_options()).clone().application_name(&name);
    let own = PgPoolOptions::new().max_connections(1).connect_lazy_with(options);

    let listen_once = || async {
        if is_own_session || has_started_session(&own, &name).await? {
            relay_notifications(&own, consumer, wake).await?;
        }
        Ok::<_, Error>(())
    };

    // The worker polls meanwhile, and reports a database that is unavailable.
    while let Err(error) = Box::pin(listen_once()).await {
        wake.set_listening(false);
        tracing::debug!(%error, "cannot listen for new events");
        tokio::time::sleep(super::RECONNECT_DELAY).await;
    }

    tracing::info!(%consumer, "polling for new events behind a proxy; if it does not share sessions, set own_session");
    own.close().await;
    std::future::pending().await
}

/// Whether the server session was started with this connection's unique `name`. A pooler starts sessions by itself, and
/// applies a client's name with `SET`. The other libraries compare process ids, but sqlx does not reveal the announced one.
async fn has_started_session(pool: &PgPool, name: &str) -> Result<bool, Error> {
    let name_at_startup = "SELECT setting
        FROM pg_catalog.pg_settings
        WHERE name = 'application_name' AND source = 'client'";

    let row = pool.fetch_optional(name_at_startup).await?;
    Ok(row.is_some_and(|row| row.try_get::<&str, _>(0).is_ok_and(|setting| setting == name)))
}

/// Ends only with an error.
async fn relay_notifications(pool: &PgPool, consumer: &str, wake: &Wake) -> Result<(), Error> {
    let mut listener = PgListener::connect_with(pool).await?;
    listener.listen("postbox_queue").await?;
    wake.set_listening(true);

    loop {
        if listener.recv().await?.payload() == consumer {
            wake.urgent.notify_one();
        }
    }
}
