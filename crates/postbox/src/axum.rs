//! Idempotency middleware for axum: a request with an `Idempotency-Key` header runs once, and retries get the stored
//! response. Follows IETF draft-ietf-httpapi-idempotency-key-header. See [`Receipts`] for an example.

mod caller;
mod scope;
mod stored;

use crate::transaction::{DatabaseError, Transaction, Value, sealed::Sealed};
use crate::{Receipt, ReceiptError};
use ::axum::body::{Body, to_bytes};
use ::axum::extract::{FromRequestParts, OriginalUri, Request, State};
use ::axum::http::request::Parts;
use ::axum::http::{StatusCode, header::CONTENT_TYPE};
use ::axum::middleware::Next;
use ::axum::response::{IntoResponse, Response};
use ::sqlx::{PgPool, Postgres};
use base64::prelude::{BASE64_STANDARD, Engine};
use scope::KeyScope;
use sha2::{Digest, Sha256};
use std::ops::{ControlFlow, Deref, DerefMut};
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::time::{Duration, Instant};
use stored::StoredResponse;

/// The configuration of the [`once`] middleware for one route. Cheap to clone. Create the table with
/// `postbox migrate requests`.
///
/// ```no_run
/// use axum::{Router, middleware::from_fn_with_state, routing::post};
/// use postbox::axum::{Receipts, Tx, once};
///
/// #[derive(Clone)]
/// struct User(String);
///
/// async fn place(mut tx: Tx, order: String) -> Result<String, axum::http::StatusCode> {
///     let event = postbox::Event::new("order", "42", "order.placed").json_text(order);
///     postbox::publish(&mut tx, &event).await.map_err(|_| axum::http::StatusCode::INTERNAL_SERVER_ERROR)?;
///     Ok("placed".into()) // `once` commits the event together with the stored response
/// }
///
/// fn app(pool: sqlx::PgPool) -> Router {
///     // Your authentication layer inserts `User`. Each user gets a separate key space.
///     let user = |parts: &axum::http::request::Parts| {
///         parts.extensions.get::<User>().map_or(String::new(), |user| user.0.clone())
///     };
///     let receipts = Receipts::new(pool, "order.place").tenant(user);
///     Router::new().route("/orders", post(place).layer(from_fn_with_state(receipts, once)))
/// }
/// ```
#[derive(Clone)]
pub struct Receipts {
    pool: PgPool,
    operation: Arc<str>,
    tenant: Option<Arc<Tenant>>,
    patience: Duration,
    schema: Option<Arc<str>>,
    /// Limits the warnings about the order of the layers to one.
    warning: Arc<Once>,
}

type Tenant = dyn Fn(&Parts) -> String + Send + Sync;

/// The limit of the SQL function `begin_request`.
const KEY_BYTES_MAX: usize = 1_000;

/// Matches the default body limit of axum's extractors. Only the hash of the request is stored.
const REQUEST_BYTES_MAX: usize = 2 << 20;

/// How often to retry after a serialization conflict with a concurrent request for the same key.
const CONFLICT_RETRIES_MAX: u32 = 10;

/// A retry polls for the original request's response, with a backoff that doubles between these limits.
const WAIT_MIN: Duration = Duration::from_millis(20);
const WAIT_MAX: Duration = Duration::from_millis(250);

/// The shortest possible wait in the database, so that a waiting retry occupies no connection.
const LOCK_TIMEOUT: Duration = Duration::from_millis(1);

/// The largest response body that is stored.
const RESPONSE_BYTES_MAX: usize = 2 << 20;

const PROBLEM_TYPE: &str = "application/problem+json";

impl Receipts {
    /// Creates the configuration for one operation. Idempotency keys are scoped to `operation`.
    pub fn new(pool: PgPool, operation: &str) -> Receipts {
        Receipts {
            pool,
            operation: operation.into(),
            tenant: None,
            patience: Duration::from_secs(5),
            schema: None,
            warning: Arc::new(Once::new()),
        }
    }

    /// Scopes keys to a tenant, so that no client gets another client's response. The closure typically reads an
    /// extension that your authentication layer has inserted. That layer must be outside [`once`], because a replay skips
    /// the inner layers.
    ///
    /// Without this option, or if the tenant is empty or changes during a request, the response is bound to its caller.
    /// Only a retry with the same headers then gets it.
    pub fn tenant(mut self, tenant: impl Fn(&Parts) -> String + Send + Sync + 'static) -> Receipts {
        self.tenant = Some(Arc::new(tenant));
        self
    }

    /// Sets the database schema, `postbox` by default. Pass the name unquoted.
    pub fn schema(mut self, schema: &str) -> Receipts {
        self.schema = Some(schema.into());
        self
    }

    /// Sets how long a retry waits for the original request before it gets a 409. The default is 5 seconds. A waiting
    /// request occupies no connection.
    pub fn patience(mut self, patience: Duration) -> Receipts {
        self.patience = patience;
        self
    }
}

/// The middleware function, for `from_fn_with_state`.
///
/// It begins a transaction, which the handler extracts as [`Tx`]. After a 2xx or 3xx response, it stores the response
/// and commits. After any other response, it rolls back, which frees the key. A replayed response has the header
/// `Idempotency-Replayed: true` and no `Set-Cookie` header.
///
/// The middleware itself can respond as follows, and logs the 5xx cases with `tracing`:
///
/// | Status | Cause |
/// |---|---|
/// | 400 | The key is missing or longer than 1,000 bytes |
/// | 409 | The original request is still in progress |
/// | 413 | The request body exceeds 2 MiB |
/// | 422 | The key was used with a different method, path, query or body, or its response is bound to another caller |
/// | 500 | The response body exceeds 2 MiB, or the handler ended, aborted or kept its [`Tx`] |
/// | 503 | The database failed or the outcome of the commit is unknown; retry with the same key |
pub async fn once(State(receipts): State<Receipts>, request: Request, next: Next) -> Response {
    receipts.handle(request, next).await.unwrap_or_else(|problem| problem.into_response())
}

impl Receipts {
    async fn handle(&self, request: Request, next: Next) -> Result<Response, Problem> {
        let (mut parts, body) = request.into_parts();
        let key = parts.headers.get("idempotency-key").and_then(|key| key.to_str().ok()).unwrap_or_default().to_owned();
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            let detail = "This request needs an Idempotency-Key header of 1 to 1,000 bytes. \
                          Use a new key for each request and the same key for its retries.";
            return Err(Problem(StatusCode::BAD_REQUEST, detail.into()));
        }

        let body = to_bytes(body, REQUEST_BYTES_MAX).await;
        let body = body.map_err(|error| Problem(StatusCode::PAYLOAD_TOO_LARGE, error.to_string()))?;
        let receipt = Receipt::new(&*self.operation, key.as_str(), request_hash(&parts, &body));

        // The scope finds the request's tenant, and later checks whether the inner layers have changed it.
        let scope = Arc::new(KeyScope::new(self.clone(), key, parts.clone()));
        let mut receipt = receipt.tenant(&scope.tenant).patience(LOCK_TIMEOUT);
        if let Some(schema) = &self.schema {
            receipt = receipt.schema(schema);
        }

        let tx = match self.begin(&receipt).await? {
            ControlFlow::Continue(tx) => tx,
            // `for_caller` refuses a response that is bound to another caller.
            ControlFlow::Break(stored) => return StoredResponse::decode(&stored)?.for_caller(&scope)?.replay(),
        };

        let slot = TransactionSlot::default();
        *slot.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(tx);
        parts.extensions.insert(scope.clone());
        parts.extensions.insert(slot.clone());

        let (head, body) = next.run(Request::from_parts(parts, Body::from(body))).await.into_parts();
        if !head.status.is_success() && !head.status.is_redirection() {
            return Ok(Response::from_parts(head, body)); // dropping the slot rolls the transaction back
        }

        let internal = |error: String| Problem(StatusCode::INTERNAL_SERVER_ERROR, error);
        let body = to_bytes(body, RESPONSE_BYTES_MAX).await.map_err(|error| internal(error.to_string()))?;
        let mut tx = slot
            .take()
            .ok_or_else(|| internal("the handler still holds its Tx; hint: drop it before returning".into()))?;

        let mut stored = StoredResponse::of(&head, &body);
        // If different callers may share this tenant's keys, a hash of the headers restricts the replay to this caller.
        if scope.must_bind_response() {
            stored = stored.bind(scope.caller());
        }
        receipt.finish(&mut tx, &stored.encode()).await?;
        tx.commit().await.map_err(|error| ReceiptError::Database(crate::sqlx::error_of(error)))?;
        Ok(Response::from_parts(head, Body::from(body)))
    }

    /// Returns the transaction that owns the key, or the stored response.
    async fn begin(&self, receipt: &Receipt) -> Result<ControlFlow<String, PgTransaction>, Problem> {
        let started = Instant::now();
        let mut wait = WAIT_MIN;
        let mut conflicts = 0;

        loop {
            // Unlike `pool.begin()`, this leaves no open transaction in the pool if the client disconnects during `BEGIN`.
            let begun = crate::sqlx::begin_transaction(&self.pool, "BEGIN".into()).await;
            let mut tx = begun.map_err(|error| Problem(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
            match receipt.begin(&mut tx).await {
                Ok(None) => return Ok(ControlFlow::Continue(tx)),
                Ok(Some(stored)) => return Ok(ControlFlow::Break(stored)),
                // Concurrent requests with one key conflict under SERIALIZABLE. The retry sees the stored response.
                Err(ReceiptError::Database(error)) if error.is_conflict() && conflicts < CONFLICT_RETRIES_MAX => {
                    conflicts += 1;
                }
                Err(ReceiptError::Running) if started.elapsed() < self.patience => {
                    drop(tx);
                    let remaining = self.patience.saturating_sub(started.elapsed());
                    tokio::time::sleep(wait.min(remaining)).await;
                    wait = (wait * 2).min(WAIT_MAX);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Hashes the method, path, query and body, to detect a key that is reused for a different request.
fn request_hash(parts: &Parts, body: &[u8]) -> String {
    // A nested router strips the path prefix, which may be the only difference between two requests.
    let uri = parts.extensions.get::<OriginalUri>().map_or(&parts.uri, |original| &original.0);
    let path_and_query = uri.path_and_query().map_or("", |path| path.as_str());

    let mut hash = Sha256::new();
    hash.update(format!("{} {path_and_query}\n", parts.method));
    hash.update(body);
    BASE64_STANDARD.encode(hash.finalize())
}

/// An error response of the middleware, sent as problem details (RFC 9457).
#[derive(Debug)]
struct Problem(StatusCode, String);

impl From<ReceiptError> for Problem {
    fn from(error: ReceiptError) -> Problem {
        let status = match &error {
            ReceiptError::Running => StatusCode::CONFLICT,
            ReceiptError::Reused => StatusCode::UNPROCESSABLE_ENTITY,
            ReceiptError::Database(error) if may_pass(error.sqlstate()) => StatusCode::SERVICE_UNAVAILABLE,
            // A 503 would invite a retry, which would fail again, or repeat what a handler wrote after ending its transaction.
            ReceiptError::Database(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Problem(status, error.to_string())
    }
}

/// Whether a retry can succeed: the server has not answered, or its error is about the connection, a conflict, its resources,
/// a failover or a timeout.
fn may_pass(sqlstate: Option<&str>) -> bool {
    const PASSING: [&str; 9] = ["08", "40", "53", "57", "58", "25006", "25P03", "25P04", "55P03"];
    sqlstate.is_none_or(|state| PASSING.iter().any(|prefix| state.starts_with(prefix)))
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let Problem(status, detail) = self;
        if status.is_server_error() {
            tracing::error!(status = status.as_u16(), "idempotent request failed: {detail}");
        }

        let detail = match status {
            StatusCode::SERVICE_UNAVAILABLE => "Try again with the same Idempotency-Key.",
            _ if status.is_server_error() => "Internal error. See the service log for details.",
            _ => &detail,
        };
        (status, [(CONTENT_TYPE, PROBLEM_TYPE)], problem_json(status, detail)).into_response()
    }
}

fn problem_json(status: StatusCode, detail: &str) -> String {
    serde_json::json!({"status": status.as_u16(), "title": status.canonical_reason(), "detail": detail}).to_string()
}

type PgTransaction = ::sqlx::Transaction<'static, Postgres>;

/// Passes the transaction from the middleware to the handler and back.
#[derive(Clone, Default)]
struct TransactionSlot(Arc<Mutex<Option<PgTransaction>>>);

impl TransactionSlot {
    fn take(&self) -> Option<PgTransaction> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// Extracts the request's transaction in a handler wrapped by [`once`]. The middleware commits or rolls back according
/// to the response status.
pub struct Tx {
    /// Always `Some` until `drop`.
    open: Option<PgTransaction>,
    slot: TransactionSlot,
}

impl<S: Sync> FromRequestParts<S> for Tx {
    type Rejection = (StatusCode, &'static str);

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Tx, Self::Rejection> {
        // Only here is the request visible after the inner layers.
        if let Some(scope) = parts.extensions.get::<Arc<KeyScope>>() {
            scope.check(parts);
        }

        let slot = parts.extensions.get::<TransactionSlot>().cloned();
        let message = "this route has no transaction; hint: wrap it in postbox::axum::once and extract Tx only once";
        let found = slot.and_then(|slot| slot.take().map(|open| Tx { open: Some(open), slot }));
        found.ok_or((StatusCode::INTERNAL_SERVER_ERROR, message))
    }
}

impl Drop for Tx {
    fn drop(&mut self) {
        *self.slot.0.lock().unwrap_or_else(PoisonError::into_inner) = self.open.take();
    }
}

impl Deref for Tx {
    type Target = PgTransaction;

    fn deref(&self) -> &PgTransaction {
        self.open.as_ref().expect("the transaction is present until drop")
    }
}

impl DerefMut for Tx {
    fn deref_mut(&mut self) -> &mut PgTransaction {
        self.open.as_mut().expect("the transaction is present until drop")
    }
}

impl Sealed for &mut Tx {}

impl Transaction for &mut Tx {
    async fn ask(self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
        (&mut **self).ask(sql, values).await
    }
}
