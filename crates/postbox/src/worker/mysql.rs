//! The queue's protocol on MySQL and MariaDB, which have no notifications.

use super::protocol::sealed::Protocol;
use super::protocol::{Lease, Outcome, QueueDatabase, lease_of};
use ::sqlx::{AssertSqlSafe, Error, MySql, MySqlPool, Row, Transaction};
use tokio::sync::Notify;

/// A literal that means the same in every `sql_mode`. With it, `AssertSqlSafe` holds.
fn literal(text: &str) -> String {
    format!("_utf8mb4 X'{}'", String::from_iter(text.bytes().map(|byte| format!("{byte:02x}"))))
}

impl QueueDatabase for MySql {}

impl Protocol for MySql {
    fn quote(name: &str) -> String {
        format!("`{}`", name.replace('`', "``"))
    }

    async fn take(pool: &MySqlPool, schema: &str, consumer: &str, max: i32) -> Result<Option<Lease>, Error> {
        let sql = format!("CALL {schema}.take({}, {max})", literal(consumer));
        lease_of!(::sqlx::raw_sql(AssertSqlSafe(sql)).fetch_all(pool).await?)
    }

    async fn complete(pool: &MySqlPool, schema: &str, lease: &str) -> Result<Transaction<'static, MySql>, Error> {
        let mut tx = pool.begin().await?;
        ::sqlx::raw_sql(AssertSqlSafe(format!("SELECT {schema}.complete({})", literal(lease))))
            .execute(&mut *tx)
            .await?;
        Ok(tx)
    }

    async fn end(pool: &MySqlPool, schema: &str, lease: &str, outcome: Outcome, error: &str) -> Result<(), Error> {
        let (lease, error) = (literal(lease), literal(error));
        let call = match outcome {
            Outcome::Fail => format!("fail({lease}, {error})"),
            Outcome::Defer(delay) => format!("defer({lease}, {}, {error})", delay.as_secs_f64()),
        };
        ::sqlx::raw_sql(AssertSqlSafe(format!("SELECT {schema}.{call}"))).execute(pool).await.map(drop)
    }

    async fn listen(_: &MySqlPool, _: &str, _: &Notify) {
        std::future::pending().await
    }
}
