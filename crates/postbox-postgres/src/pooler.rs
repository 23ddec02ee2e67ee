//! Detects a pooler in transaction mode, and lets admin commands work through one.
//!
//! Such a pooler gives each transaction any server session, which other clients use next. A relay cannot work that way.
//! An admin command can, if it leaves nothing in the session: it repeats its settings with `SET LOCAL` in every
//! transaction, and uses only unnamed statements.

use super::error::{POOLER_HINT, STATEMENT_TIMEOUT, refused, with_timeout};
use super::session::{Role, Session, connect_target, first_cell};
use super::target::Target;
use bytes::BytesMut;
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, PoisonError};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Error, Row};

/// Rounds of the probe. Even a pool that picks one of only two sessions at random passes once in 2^48 probes.
const PROBE_ROUNDS: usize = 16;

/// Whether the session is behind a pooler in transaction mode. The probe sets nothing.
///
/// A pooler invents the process id that it announces at startup, so a matching id proves a direct connection. Otherwise
/// two connections take turns, and each must keep its own server session throughout.
pub(crate) async fn is_pooled(session: &Session, url: &str, role: Role) -> Result<bool, SourceError> {
    const IDENTITY: &str =
        "SELECT pg_catalog.pg_backend_pid()::text || ' of ' || pg_catalog.pg_postmaster_start_time()";
    let own = first_cell(session, IDENTITY).await?;
    if own.starts_with(&format!("{} of ", session.backend_pid)) {
        return Ok(false);
    }
    let (second, _) = connect_target(Target::parse(url)?, role).await?;
    let other = first_cell(&second, IDENTITY).await?;
    // The turns are uneven, because strict alternation would keep in step with a round-robin pool of two.
    for (connection, expected) in [(session, &own), (session, &own), (&second, &other)].repeat(PROBE_ROUNDS) {
        if own == other || first_cell(connection, IDENTITY).await? != *expected {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Rejects a pooler that shares or switches server sessions, which would mix up settings, prepared statements and
/// `LISTEN`. The pool's mode may have changed since `connect` checked it.
///
/// `current_pid` is the process id that a statement on `session` just returned, and `other_pid` belongs to another open
/// connection. On failure, the session's settings are reset, because other clients will use that server session next.
pub async fn require_own_backend(session: &Session, current_pid: i32, other_pid: i32) -> Result<(), SourceError> {
    if current_pid == session.backend_pid && current_pid != other_pid {
        return Ok(());
    }
    let _ = with_timeout(STATEMENT_TIMEOUT, "reset the session", session.batch_execute("RESET ALL")).await;
    Err(pooler_error("the relay"))
}

/// `who` is the subject of "needs a server session of its own".
pub fn pooler_error(who: &str) -> SourceError {
    refused(format!("PostgreSQL: {who} needs a server session of its own; hint: {POOLER_HINT}"))
}

/// The state of a session behind a pooler in transaction mode.
#[derive(Default)]
pub(crate) struct Pooled {
    /// Each setting as it follows `SET`, by its first word.
    settings: Mutex<BTreeMap<String, String>>,
    /// Whether the caller has opened a transaction.
    is_in_transaction: AtomicBool,
}

impl Pooled {
    fn begin_sql(&self) -> String {
        let settings = self.settings.lock().unwrap_or_else(PoisonError::into_inner);
        settings
            .values()
            .fold("BEGIN ISOLATION LEVEL READ COMMITTED".into(), |sql, set| format!("{sql}; SET LOCAL {set}"))
    }
}

type Parameters<'a> = &'a [&'a (dyn ToSql + Sync)];

/// These methods take the place of the driver's methods of the same names, so that admin queries need not know whether
/// the session is pooled. Prepared statements need a session of their own, and use `client` directly.
impl Session {
    pub fn is_pooled(&self) -> bool {
        self.pooled.is_some()
    }

    /// Changes settings for the rest of the connection. Each is written as it follows `SET`, such as `jit = off`.
    pub async fn set(&self, settings: &[&str]) -> Result<(), Error> {
        let Some(pooled) = &self.pooled else {
            return self.client.batch_execute(&format!("SET {}", settings.join("; SET "))).await;
        };
        // The server checks the values now, so that an invalid one is not blamed on a later statement.
        self.batch_execute(&format!("SET LOCAL {}", settings.join("; SET LOCAL "))).await?;
        let named = settings.iter().map(|set| (set.split(' ').next().unwrap_or_default().into(), set.to_string()));
        pooled.settings.lock().unwrap_or_else(PoisonError::into_inner).extend(named);
        Ok(())
    }

    /// Runs `request`, which sends `sql`. Behind a pooler, it runs in a transaction that has the session's settings.
    ///
    /// A request that opens a transaction must start with `BEGIN`, and one that closes it must end with `COMMIT` or
    /// `ROLLBACK`. The server only warns about the second `BEGIN`.
    pub async fn scoped<T>(&self, sql: &str, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let Some(pooled) = &self.pooled else { return request.await };
        let was_open = pooled.is_in_transaction.load(SeqCst);
        if !was_open {
            self.client.batch_execute(&pooled.begin_sql()).await?;
        }
        let closes = sql.ends_with("COMMIT") || sql.ends_with("ROLLBACK");
        let stays_open = (was_open || sql.starts_with("BEGIN")) && !closes;
        pooled.is_in_transaction.store(stays_open, SeqCst);
        let result = request.await;
        match &result {
            Ok(_) if !stays_open && !closes => self.client.batch_execute("COMMIT").await?,
            Err(_) if !stays_open => drop(self.client.batch_execute("ROLLBACK").await), // the first error matters
            _ => {}
        }
        result
    }

    pub async fn batch_execute(&self, sql: &str) -> Result<(), Error> {
        self.scoped(sql, self.client.batch_execute(sql)).await
    }

    pub async fn query(&self, sql: &str, values: Parameters<'_>) -> Result<Vec<Row>, Error> {
        match self.typed(values) {
            Some(typed) => Box::pin(self.scoped(sql, self.client.query_typed(sql, &typed))).await,
            None => self.client.query(sql, values).await,
        }
    }

    pub async fn query_one(&self, sql: &str, values: Parameters<'_>) -> Result<Row, Error> {
        match self.typed(values) {
            Some(typed) => Box::pin(self.scoped(sql, self.client.query_typed_one(sql, &typed))).await,
            None => self.client.query_one(sql, values).await,
        }
    }

    pub async fn query_opt(&self, sql: &str, values: Parameters<'_>) -> Result<Option<Row>, Error> {
        match self.typed(values) {
            Some(typed) => Box::pin(self.scoped(sql, self.client.query_typed_opt(sql, &typed))).await,
            None => self.client.query_opt(sql, values).await,
        }
    }

    pub async fn execute(&self, sql: &str, values: Parameters<'_>) -> Result<u64, Error> {
        match self.typed(values) {
            Some(typed) => Box::pin(self.scoped(sql, self.client.execute_typed(sql, &typed))).await,
            None => self.client.execute(sql, values).await,
        }
    }

    /// The values with their SQL types, which an unnamed statement needs. Admin sessions use such statements even
    /// without a pooler, so that there is one path to test. Returns `None` for other sessions.
    fn typed<'a>(&self, values: Parameters<'a>) -> Option<Vec<(&'a (dyn ToSql + Sync), Type)>> {
        const TYPES: [Type; 13] = [
            Type::TEXT,
            Type::INT8,
            Type::INT4,
            Type::INT2,
            Type::FLOAT8,
            Type::BOOL,
            Type::BYTEA,
            Type::TEXT_ARRAY,
            Type::INT8_ARRAY,
            Type::INT4_ARRAY,
            Type::INT2_ARRAY,
            Type::BOOL_ARRAY,
            Type::BYTEA_ARRAY,
        ];
        // The driver reports a value of any other type, because such a value does not convert to TEXT either.
        let type_of = |value: &dyn ToSql| {
            TYPES
                .into_iter()
                .find(|kind| value.to_sql_checked(kind, &mut BytesMut::new()).is_ok())
                .unwrap_or(Type::TEXT)
        };
        (self.role == Role::Admin).then(|| values.iter().map(|value| (*value, type_of(*value))).collect())
    }
}
