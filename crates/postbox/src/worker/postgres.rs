//! The queue's protocol on PostgreSQL. Each step is one round trip without a prepared statement, so it works through a
//! pooler in transaction mode, and whatever the default isolation level is.

use super::protocol::sealed::Protocol;
use super::protocol::{Lease, Outcome, QueueDatabase, lease_of};
use ::sqlx::postgres::{PgListener, PgPoolOptions};
use ::sqlx::{AssertSqlSafe, Error, PgPool, Postgres, Row, Transaction};
use tokio::sync::Notify;

const READ_COMMITTED: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED";

/// A literal that means the same with every setting of the server. With it, `AssertSqlSafe` holds.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

impl QueueDatabase for Postgres {}

impl Protocol for Postgres {
    fn quote(name: &str) -> String {
        crate::schema::quote(name)
    }

    async fn take(pool: &PgPool, schema: &str, consumer: &str, max: i32) -> Result<Option<Lease>, Error> {
        // The statements of one query form a transaction.
        let sql = format!(
            "{READ_COMMITTED}; SET LOCAL bytea_output = hex;
             SELECT lease::text, event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version,
               content_type, headers::text, payload, topic, attempts
             FROM {schema}.take({}, {max})",
            literal(consumer)
        );
        lease_of!(::sqlx::raw_sql(AssertSqlSafe(sql)).fetch_all(pool).await?)
    }

    async fn complete(pool: &PgPool, schema: &str, lease: &str) -> Result<Transaction<'static, Postgres>, Error> {
        // BEGIN adopts the earlier statement of the same query. If that fails, no transaction is left open.
        crate::sqlx::begin_transaction(pool, format!("SELECT {schema}.complete({}); BEGIN", literal(lease))).await
    }

    async fn end(pool: &PgPool, schema: &str, lease: &str, outcome: Outcome, error: &str) -> Result<(), Error> {
        let (lease, error) = (literal(lease), literal(error));
        let call = match outcome {
            Outcome::Fail => format!("fail({lease}, {error})"),
            Outcome::Defer(delay) => format!("defer({lease}, {}, {error})", delay.as_secs_f64()),
        };
        ::sqlx::raw_sql(AssertSqlSafe(format!("{READ_COMMITTED}; SELECT {schema}.{call}")))
            .execute(pool)
            .await
            .map(drop)
    }

    /// Uses a connection outside the pool, so that the handlers can have all of the pool's.
    async fn listen(pool: &PgPool, consumer: &str, wake: &Notify) {
        let own = PgPoolOptions::new().max_connections(1).connect_lazy_with((*pool.connect_options()).clone());
        loop {
            // The worker polls meanwhile, and reports a database that is unavailable.
            let Err(error) = Box::pin(relay_notifications(&own, consumer, wake)).await;
            tracing::debug!(%error, "cannot listen for new events");
            tokio::time::sleep(super::RECONNECT_DELAY).await;
        }
    }
}

async fn relay_notifications(pool: &PgPool, consumer: &str, wake: &Notify) -> Result<std::convert::Infallible, Error> {
    let mut listener = PgListener::connect_with(pool).await?;
    listener.listen("postbox_queue").await?;
    loop {
        if listener.recv().await?.payload() == consumer {
            wake.notify_waiters();
        }
    }
}
