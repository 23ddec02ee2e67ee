//! Idempotent requests on SQLite. SQLite has one writer at a time, so two requests never hold a key concurrently.

use super::{InTransaction, database_error, table};
use crate::{DatabaseError, ReceiptError};
use ::rusqlite::params;

/// The idempotency record of one request: a retry gets the stored response. See [`crate::Receipt`].
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let mut db = rusqlite::Connection::open_in_memory()?;
/// # db.execute_batch(postbox::schema::SQLITE[2].steps[0].template)?;
/// for repeated in [false, true] {
///     let tx = db.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
///     let receipt = postbox::rusqlite::Receipt::new("order.place", "client's key", "hash of the body");
///     let answer = match receipt.begin(&tx)? {
///         Some(answer) => answer,
///         None => {
///             let answer = r#"{"id": 42}"#; // save the order here
///             receipt.finish(&tx, answer)?;
///             answer.into()
///         }
///     };
///     tx.commit()?;
///     assert_eq!(answer, r#"{"id": 42}"#);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Receipt {
    table: String,
    operation: String,
    tenant: String,
    key: String,
    request_hash: String,
}

impl Receipt {
    /// See [`crate::Receipt::new`].
    pub fn new(operation: impl Into<String>, key: impl Into<String>, request_hash: impl Into<String>) -> Receipt {
        Receipt {
            table: table("postbox", "request"),
            operation: operation.into(),
            tenant: String::new(),
            key: key.into(),
            request_hash: request_hash.into(),
        }
    }

    /// Scopes the key to a tenant, so that tenants cannot see each other's responses.
    pub fn tenant(mut self, tenant: impl Into<String>) -> Receipt {
        self.tenant = tenant.into();
        self
    }

    /// Sets the table prefix, `postbox` by default.
    pub fn schema(mut self, schema: &str) -> Receipt {
        self.table = table(schema, "request");
        self
    }

    /// Claims the key. Returns `None` for a new request: do the work in this transaction, then call
    /// [`Receipt::finish`]. For a completed request, returns the stored response.
    ///
    /// # Errors
    /// - [`ReceiptError::Reused`] if the key was used with a different `request_hash`.
    /// - [`ReceiptError::Database`] if a statement fails, or the original request committed without a response.
    pub fn begin(&self, tx: &impl InTransaction) -> Result<Option<String>, ReceiptError> {
        let sql = format!(
            "INSERT INTO {} (operation, tenant, key, request_hash) \
             VALUES (?1, ?2, ?3, ?4) \
             ON CONFLICT DO NOTHING",
            self.table
        );
        let inserted = tx.execute(&sql, params![self.operation, self.tenant, self.key, self.request_hash]);
        if inserted.map_err(|e| self.map_error(e))? == 1 {
            return Ok(None);
        }

        let sql =
            format!("SELECT request_hash, response FROM {} WHERE (operation, tenant, key) = (?1, ?2, ?3)", self.table);
        let row = |row: &::rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?));
        let found = tx.query_row(&sql, params![self.operation, self.tenant, self.key], row);
        let (hash, response): (String, Option<String>) = found.map_err(|e| self.map_error(e))?;

        if hash != self.request_hash {
            return Err(ReceiptError::Reused);
        }
        // With only one writer, this cannot be a request that another transaction is still working on.
        if response.is_none() {
            let text = format!(
                "request {} was committed without a response; hint: call `finish` before committing",
                self.operation
            );
            // There is no SQLSTATE and no driver error, so the text is both the message and its source.
            return Err(DatabaseError::new(None, text.clone(), text).into());
        }
        Ok(response)
    }

    /// Stores `response`, which must be JSON, for retries of the request.
    ///
    /// # Errors
    /// [`ReceiptError::Database`] if the request was not begun, already has a response, or `response` is not JSON.
    pub fn finish(&self, tx: &impl InTransaction, response: &str) -> Result<(), ReceiptError> {
        let sql = format!(
            "UPDATE {} \
             SET response = ?4 \
             WHERE (operation, tenant, key) = (?1, ?2, ?3) AND response IS NULL",
            self.table
        );
        let updated = tx.execute(&sql, params![self.operation, self.tenant, self.key, response]);
        if updated.map_err(|e| self.map_error(e))? == 1 {
            return Ok(());
        }

        let text = format!(
            "request {} was not begun or already has a response; hint: call `begin`, then `finish` once",
            self.operation
        );
        Err(DatabaseError::new(None, text.clone(), text).into())
    }

    fn map_error(&self, e: ::rusqlite::Error) -> ReceiptError {
        // If the table is missing, the hint names `requests` as the part that `postbox migrate` must install.
        database_error(&format!("cannot record request {}", self.operation), "requests", e).into()
    }
}
