//! The transactions of sqlx 0.9, and of 0.8 for those who have not moved yet.

#[cfg(feature = "sqlx")]
use crate::InOrder;
use crate::transaction::{DatabaseError, Transaction, Value, sealed::Sealed};

/// The two versions differ in how a text becomes a statement.
macro_rules! sqlx {
    ($sqlx:ident, $statement:expr, $error:ident) => {
        fn $error(error: ::$sqlx::Error) -> DatabaseError {
            match error {
                ::$sqlx::Error::Database(e) => {
                    let (state, message) = (e.code().map(|c| c.into_owned()), e.message().to_owned());
                    DatabaseError::new(state, message, ::$sqlx::Error::Database(e))
                }
                e => DatabaseError::new(None, e.to_string(), e),
            }
        }

        impl Sealed for &mut ::$sqlx::Transaction<'_, ::$sqlx::Postgres> {}

        impl Transaction for &mut ::$sqlx::Transaction<'_, ::$sqlx::Postgres> {
            async fn ask(self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
                use ::$sqlx::Connection;
                let mut query = ::$sqlx::query_scalar::<_, Option<String>>($statement(sql));
                for value in values {
                    query = match *value {
                        Value::Text(text) => query.bind(text),
                        Value::Bytes(bytes) => query.bind(bytes),
                        Value::BigInt(number) => query.bind(number),
                        Value::Int(number) => query.bind(number),
                        Value::Bool(yes) => query.bind(yes),
                    };
                }
                // Kept where the application's own statements are: behind a pooler in transaction mode, none may be.
                let query = query.persistent(self.cached_statements_size() > 0);
                Ok(query.fetch_optional(&mut **self).await.map_err($error)?.flatten())
            }
        }
    };
}

// Safe: the one thing put into the text is the schema's name, quoted.
#[cfg(feature = "sqlx")]
sqlx!(sqlx, ::sqlx::AssertSqlSafe, error_of);
#[cfg(feature = "sqlx-08")]
sqlx!(sqlx_08, std::convert::identity, error_of_08);

/// Begins a transaction by this statement. A caller that is dropped meanwhile, as a handler whose client has gone, would have the driver give its
/// connection back with a transaction open, for others to go on in. So another task waits for it then, and rolls back what nobody wants any more.
#[cfg(feature = "sqlx")]
pub(crate) async fn begin_transaction(
    pool: &::sqlx::PgPool,
    statement: String,
) -> Result<::sqlx::Transaction<'static, ::sqlx::Postgres>, ::sqlx::Error> {
    let pool = pool.clone();
    // The application's own may have left one there: what others wrote in it since, and took for committed, is.
    let statement = format!("BEGIN; COMMIT; {statement}");
    let mut unfinished =
        Unfinished(Some(Box::pin(async move { pool.begin_with(::sqlx::AssertSqlSafe(statement)).await })));
    let begun = unfinished.0.as_mut().expect("it was put there").await;
    unfinished.0 = None;
    begun
}

/// Dropped, it leaves its future to a task. A task from the start would cost each transaction two more wake-ups.
#[cfg(feature = "sqlx")]
struct Unfinished<F: Future<Output: Send> + Send + 'static>(Option<F>);

#[cfg(feature = "sqlx")]
impl<F: Future<Output: Send> + Send + 'static> Drop for Unfinished<F> {
    fn drop(&mut self) {
        if let Some(future) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(future);
        }
    }
}

#[cfg(feature = "sqlx")]
impl crate::Inbox {
    /// Begins a transaction that has accepted the event: have its effect in it. `None`: it had its effect, there is nothing to do. It costs one
    /// message less than to begin and then to [accept](Self::accept). The server takes a duplicate for an error, and writes it into its log.
    ///
    /// ```
    /// async fn paid(pool: &sqlx::PgPool, inbox: &postbox::Inbox, event_id: postbox::EventId) -> Result<(), Box<dyn std::error::Error>> {
    ///     let Some(mut tx) = inbox.begin(pool, event_id).await? else { return Ok(()) };
    ///     sqlx::query("INSERT INTO payments (invoice) VALUES (42)").execute(&mut *tx).await?;
    ///     Ok(tx.commit().await?) // and only now acknowledge the event
    /// }
    /// ```
    ///
    /// # Errors
    /// What the database said.
    pub async fn begin(
        &self,
        pool: &::sqlx::PgPool,
        event_id: crate::EventId,
    ) -> Result<Option<::sqlx::Transaction<'static, ::sqlx::Postgres>>, DatabaseError> {
        let (name, prepare) = self.prepare_statement();
        // BEGIN takes what stood before it in the message into its transaction. Where that fails, none was begun.
        let begin = format!("EXECUTE {name} ('{event_id}'); BEGIN");
        let mut begun = begin_transaction(pool, begin.clone()).await;
        let database = |error: &::sqlx::Error, state| {
            error
                .as_database_error()
                .filter(|error| error.code().as_deref() == Some(state))
                .map(|error| error.table().map(str::to_owned))
        };
        if begun.as_ref().is_err_and(|error| database(error, "26000").is_some()) {
            // A connection that has not prepared it; the next one of the pool may have.
            let prepare = prepare.replace('\\', r"\\").replace('\'', "''");
            let prepare = format!(
                "DO ${name}$ BEGIN IF NOT EXISTS (SELECT FROM pg_catalog.pg_prepared_statements WHERE name = '{name}') THEN \
                 EXECUTE E'{prepare}'; END IF; END ${name}$; {begin}"
            );
            begun = begin_transaction(pool, prepare).await;
        }
        match begun {
            Ok(mut tx) => {
                self.count(InOrder::Apply, 1);
                self.expire(&mut tx, event_id).await?;
                Ok(Some(tx))
            }
            // Of the inbox, and not of a transaction that somebody had left open.
            Err(error) if database(&error, "23505").flatten().is_some_and(|table| table.starts_with("inbox")) => {
                self.count(InOrder::Duplicate, 1);
                Ok(None)
            }
            Err(error) => Err(self.told(error_of(error))),
        }
    }
}
