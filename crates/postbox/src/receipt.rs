//! Idempotent requests on PostgreSQL. Wraps the SQL functions `begin_request` and `finish_request`.

use crate::schema::quote;
use crate::{DatabaseError, Transaction, Value};
use std::time::Duration;

/// The SQLSTATE of `begin_request` for a key that is stored with a different request hash.
const KEY_REUSED: &str = "PB006";

/// The SQLSTATE of a lock timeout.
const LOCK_NOT_AVAILABLE: &str = "55P03";

/// The idempotency record of one request: the work runs once, and a retry gets the stored response.
///
/// The record commits together with your changes, so a rollback frees the key. Responses are kept for 7 days by
/// default. Create the table with `postbox migrate requests`.
///
/// ```
/// # #[cfg(feature = "sqlx")]
/// async fn place(pool: &sqlx::PgPool, key: &str, body: &str) -> Result<String, Box<dyn std::error::Error>> {
///     let mut tx = pool.begin().await?;
///     let receipt = postbox::Receipt::new("order.place", key, body);
///     if let Some(answer) = receipt.begin(&mut tx).await? {
///         return Ok(answer); // a retry: return the stored response
///     }
///     sqlx::query("INSERT INTO orders VALUES (42)").execute(&mut *tx).await?;
///     postbox::publish(&mut tx, &postbox::Event::new("order", "42", "order.placed")).await?;
///     let answer = r#"{"id": 42}"#;
///     receipt.finish(&mut tx, answer).await?;
///     tx.commit().await?;
///     Ok(answer.into())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Receipt {
    schema: String,
    operation: String,
    tenant: String,
    key: String,
    request_hash: String,
    lock_timeout: Option<Duration>,
}

impl Receipt {
    /// Identifies a request by the client's idempotency `key`, which is scoped to `operation`.
    ///
    /// `request_hash` detects a key that is reused for a different request. Pass a hash of the body, or the body itself
    /// if it is short.
    pub fn new(operation: impl Into<String>, key: impl Into<String>, request_hash: impl Into<String>) -> Receipt {
        Receipt {
            schema: quote("postbox"),
            operation: operation.into(),
            tenant: String::new(),
            key: key.into(),
            request_hash: request_hash.into(),
            lock_timeout: None,
        }
    }

    /// Scopes the key to a tenant, so that tenants cannot see each other's responses.
    pub fn tenant(mut self, tenant: impl Into<String>) -> Receipt {
        self.tenant = tenant.into();
        self
    }

    /// Sets the timeout for waiting on a concurrent request with the same key. The default is 10 seconds.
    pub fn patience(mut self, patience: Duration) -> Receipt {
        self.lock_timeout = Some(patience);
        self
    }

    /// Sets the database schema, `postbox` by default. Pass the name unquoted.
    pub fn schema(mut self, schema: &str) -> Receipt {
        self.schema = quote(schema);
        self
    }

    /// Claims the key. Call this first in the transaction.
    ///
    /// Returns `None` for a new request: do the work, then call [`Receipt::finish`]. For a completed request, returns
    /// the stored response as JSON text (`null` if none was stored).
    ///
    /// # Errors
    /// - [`ReceiptError::Running`] if a concurrent request still holds the key after the timeout.
    /// - [`ReceiptError::Reused`] if the key was used with a different `request_hash`.
    /// - [`ReceiptError::Database`] otherwise. SQLSTATE PB007 means that the key is empty or over 1,000 bytes.
    pub async fn begin(&self, tx: impl Transaction) -> Result<Option<String>, ReceiptError> {
        // Without this argument, the function's default applies.
        let timeout_argument = if self.lock_timeout.is_some() { ", $5 * interval '1 millisecond'" } else { "" };
        // `ask` returns one nullable text. NULL means a new request, so a missing response becomes the JSON text `null`.
        let sql = format!(
            "SELECT CASE WHEN replayed THEN coalesce(response::text, 'null') END \
             FROM {}.begin_request($1, $2, $3, $4{timeout_argument})",
            self.schema
        );

        let texts = [&self.operation, &self.key, &self.request_hash, &self.tenant];
        let mut values: Vec<Value<'_>> = texts.map(|text| text.as_str().into()).into();
        if let Some(timeout) = self.lock_timeout {
            // PostgreSQL's `lock_timeout` is a 32-bit number of milliseconds.
            let timeout_ms = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
            values.push(Value::BigInt(Some(timeout_ms.into())));
        }

        tx.ask(&sql, &values).await.map_err(|e| self.map_error(e))
    }

    /// Stores `response`, which must be JSON, for retries of the request. Call this last, before the commit.
    ///
    /// # Errors
    /// [`ReceiptError::Database`] if the request was not begun, already has a response, or `response` is not JSON.
    pub async fn finish(&self, tx: impl Transaction, response: &str) -> Result<(), ReceiptError> {
        let sql = format!("SELECT {}.finish_request($1, $2, $3::text::json, $4)::text", self.schema);
        let values = [(&*self.operation).into(), (&*self.key).into(), response.into(), (&*self.tenant).into()];
        tx.ask(&sql, &values).await.map(drop).map_err(|e| self.map_error(e))
    }

    fn map_error(&self, error: DatabaseError) -> ReceiptError {
        match error.sqlstate() {
            Some(KEY_REUSED) => ReceiptError::Reused,
            Some(LOCK_NOT_AVAILABLE) => ReceiptError::Running,
            // If the table or function is missing, `context` adds the hint to run `postbox migrate requests`.
            _ => ReceiptError::Database(error.context(
                format_args!("cannot record request {} in schema {}", self.operation, self.schema),
                "requests",
            )),
        }
    }
}

/// An idempotent request could not be started or finished. Roll the transaction back.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiptError {
    /// A request with the same key is in progress. Respond with HTTP 409.
    #[error("a request with this idempotency key is in progress; hint: retry later")]
    Running,
    /// The client used the key for a different request. Respond with HTTP 422.
    #[error("this idempotency key was used for another request; hint: reuse a key only to retry the same request")]
    Reused,
    /// A database statement failed.
    #[error(transparent)]
    Database(#[from] DatabaseError),
}
