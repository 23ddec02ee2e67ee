//! Receipts for handlers of axum: a request with an `Idempotency-Key` is worked on once, and answered as often as it comes. As
//! "The Idempotency-Key HTTP Header Field" has it (IETF draft-ietf-httpapi-idempotency-key-header).

use crate::transaction::{DatabaseError, Transaction, Value, sealed::Sealed};
use crate::{Receipt, ReceiptError};
use ::axum::body::{Body, to_bytes};
use ::axum::extract::{FromRequestParts, OriginalUri, Request, State};
use ::axum::http::request::Parts;
use ::axum::http::{
    HeaderName, HeaderValue, StatusCode,
    header::{CONTENT_TYPE, SET_COOKIE},
};
use ::axum::middleware::Next;
use ::axum::response::{IntoResponse, Response};
use ::sqlx::{PgPool, Postgres};
use base64::prelude::{BASE64_STANDARD, Engine};
use sha2::{Digest, Sha256};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How a route keeps its receipts. Cheap to clone.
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
///     Ok("placed".into()) // now `once` commits: order, event and receipt
/// }
///
/// fn app(pool: sqlx::PgPool) -> Router {
///     // `User` is what your authentication puts into the request: keys are each user's own.
///     let user = |parts: &axum::http::request::Parts| parts.extensions.get::<User>().map_or(String::new(), |user| user.0.clone());
///     let receipts = Receipts::new(pool, "order.place").tenant(user);
///     Router::new().route("/orders", post(place).layer(from_fn_with_state(receipts, once)))
/// }
/// ```
#[derive(Clone)]
pub struct Receipts {
    pool: PgPool,
    operation: Arc<str>,
    tenant: Arc<dyn Fn(&Parts) -> String + Send + Sync>,
    patience: Duration,
    schema: Option<Arc<str>>,
}

/// As the function `begin_request` has it.
const KEY_BYTES_MAX: usize = 1_000;
/// The largest body that is taken, as axum's own extractors have it; a receipt holds its hash alone.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Conflicts with equal requests in a row.
const TRIES_MAX: u32 = 10;
/// The largest answer that is kept.
const RESPONSE_BYTES_MAX: usize = 2 << 20;

impl Receipts {
    /// For one operation: the same key at another route is another one.
    pub fn new(pool: PgPool, operation: &str) -> Receipts {
        let tenant = Arc::new(|_: &Parts| String::new());
        Receipts { pool, operation: operation.into(), tenant, patience: Duration::from_secs(5), schema: None }
    }

    /// Whose keys they are, so that nobody gets another's answer: from what an authentication before this put into the request.
    pub fn tenant(mut self, tenant: impl Fn(&Parts) -> String + Send + Sync + 'static) -> Receipts {
        self.tenant = Arc::new(tenant);
        self
    }

    /// Where the receipts are in another schema than `postbox`.
    pub fn schema(mut self, schema: &str) -> Receipts {
        self.schema = Some(schema.into());
        self
    }

    /// How long a repetition waits for the first to be answered, five seconds by default; then it gets a 409. It has a connection of the pool
    /// meanwhile.
    pub fn patience(mut self, patience: Duration) -> Receipts {
        self.patience = patience;
        self
    }
}

/// The middleware, for `from_fn_with_state`. It begins the transaction that the handler works in ([`Tx`]), and commits it with the receipt if
/// the answer is a success or a redirection. Else it rolls back, and the key is free again.
///
/// What it answers itself: 400 without a key; 409 while the first request is worked on; 422 where the key was used for another request;
/// 503 where the database is away, and where nobody knows whether it committed: the same key tells. What went wrong at the server is told by `tracing`.
pub async fn once(State(receipts): State<Receipts>, request: Request, next: Next) -> Response {
    receipts.answer(request, next).await.unwrap_or_else(|refusal| refusal.into_response())
}

impl Receipts {
    async fn answer(&self, request: Request, next: Next) -> Result<Response, Refusal> {
        let (mut parts, body) = request.into_parts();
        let key = parts.headers.get("idempotency-key").and_then(|key| key.to_str().ok()).unwrap_or_default().to_owned();
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(Refusal(StatusCode::BAD_REQUEST, "This request needs an Idempotency-Key header: a new value for each thing that you want done, the same with each try.".into()));
        }
        let body = to_bytes(body, REQUEST_BYTES_MAX).await;
        let body = body.map_err(|error| Refusal(StatusCode::PAYLOAD_TOO_LARGE, error.to_string()))?;
        // A nested router sees a path without its beginning, which may be all that tells two requests apart.
        let uri = parts.extensions.get::<OriginalUri>().map_or(&parts.uri, |whole| &whole.0);
        let mut hash = Sha256::new();
        hash.update(format!("{} {}\n", parts.method, uri.path_and_query().map_or("", |path| path.as_str())));
        hash.update(&body);
        let receipt = Receipt::new(&*self.operation, key, BASE64_STANDARD.encode(hash.finalize()));
        let mut receipt = receipt.tenant((self.tenant)(&parts)).patience(self.patience);
        if let Some(schema) = &self.schema {
            receipt = receipt.schema(schema);
        }

        let mut tries = 0;
        let tx = loop {
            let begun = crate::sqlx::begin_transaction(&self.pool, "BEGIN".into()).await;
            let mut tx = begun.map_err(|error| Refusal(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
            match receipt.begin(&mut tx).await {
                Ok(None) => break tx,
                Ok(Some(answer)) => return Kept::replay(&answer),
                // Equal requests at once under SERIALIZABLE: the next look sees the answer.
                Err(ReceiptError::Database(error)) if error.is_conflict() && tries < TRIES_MAX => tries += 1,
                Err(error) => return Err(error.into()),
            }
        };
        let slot = Slot::default();
        *slot.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(tx);
        parts.extensions.insert(slot.clone());
        let (head, body) = next.run(Request::from_parts(parts, Body::from(body))).await.into_parts();
        if !head.status.is_success() && !head.status.is_redirection() {
            return Ok(Response::from_parts(head, body)); // the transaction ends with its slot
        }
        let broken = |error: String| Refusal(StatusCode::INTERNAL_SERVER_ERROR, error);
        let body = to_bytes(body, RESPONSE_BYTES_MAX).await.map_err(|error| broken(error.to_string()))?;
        let mut tx = slot.take().ok_or_else(|| broken("the handler kept its transaction".into()))?;
        receipt.finish(&mut tx, &Kept::of(&head, &body)).await?;
        tx.commit().await.map_err(|error| Refusal(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
        Ok(Response::from_parts(head, Body::from(body)))
    }
}

/// An answer as it is kept.
#[derive(serde::Serialize, serde::Deserialize)]
struct Kept {
    status: u16,
    headers: Vec<(String, String)>,
    /// Base64: it may be anything.
    body: String,
}

impl Kept {
    fn of(head: &::axum::http::response::Parts, body: &[u8]) -> String {
        let text = |value: &HeaderValue| value.as_bytes().iter().copied().map(char::from).collect(); // a byte each: it may be Latin-1
        // A session is not the next one's.
        let kept = head.headers.iter().filter(|(name, _)| *name != SET_COOKIE);
        let headers = kept.map(|(name, value)| (name.to_string(), text(value))).collect();
        let kept = Kept { status: head.status.as_u16(), headers, body: BASE64_STANDARD.encode(body) };
        serde_json::to_string(&kept).expect("texts and a number are JSON")
    }

    fn replay(answer: &str) -> Result<Response, Refusal> {
        let broken = |error: String| Refusal(StatusCode::INTERNAL_SERVER_ERROR, format!("the kept answer: {error}"));
        let kept: Kept = serde_json::from_str(answer).map_err(|error| broken(error.to_string()))?;
        let body = BASE64_STANDARD.decode(&kept.body).map_err(|error| broken(error.to_string()))?;
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = StatusCode::from_u16(kept.status).map_err(|error| broken(error.to_string()))?;
        for (name, value) in kept.headers {
            let value: Vec<u8> = value.chars().filter_map(|byte| u8::try_from(byte).ok()).collect();
            if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_bytes(&value)) {
                response.headers_mut().append(name, value);
            }
        }
        response.headers_mut().insert("idempotency-replayed", HeaderValue::from_static("true"));
        Ok(response)
    }
}

/// What a client is told instead of an answer, as problem details (RFC 9457).
struct Refusal(StatusCode, String);

impl From<ReceiptError> for Refusal {
    fn from(error: ReceiptError) -> Refusal {
        let status = match &error {
            ReceiptError::Running => StatusCode::CONFLICT,
            ReceiptError::Reused => StatusCode::UNPROCESSABLE_ENTITY,
            ReceiptError::Database(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Refusal(status, error.to_string())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let Refusal(status, detail) = self;
        if status.is_server_error() {
            tracing::error!(status = status.as_u16(), "a request with an idempotency key: {detail}");
        }
        let detail = match status {
            StatusCode::SERVICE_UNAVAILABLE => "Try again with the same Idempotency-Key.",
            _ if status.is_server_error() => "The service made a mistake, which its log tells.",
            _ => &detail,
        };
        let problem =
            serde_json::json!({"status": status.as_u16(), "title": status.canonical_reason(), "detail": detail});
        (status, [(CONTENT_TYPE, "application/problem+json")], problem.to_string()).into_response()
    }
}

type Open = ::sqlx::Transaction<'static, Postgres>;

#[derive(Clone, Default)]
struct Slot(Arc<Mutex<Option<Open>>>);

impl Slot {
    fn take(&self) -> Option<Open> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// The transaction of a request behind [`once`], as an extractor. It is [`once`] that commits it, or rolls it back, by the answer.
pub struct Tx {
    /// There until it is dropped.
    open: Option<Open>,
    slot: Slot,
}

impl<S: Sync> FromRequestParts<S> for Tx {
    type Rejection = (StatusCode, &'static str);

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Tx, Self::Rejection> {
        let slot = parts.extensions.get::<Slot>().cloned();
        let wrong = "this route has no transaction: put postbox::axum::once around it, and take Tx once";
        let found = slot.and_then(|slot| slot.take().map(|open| Tx { open: Some(open), slot }));
        found.ok_or((StatusCode::INTERNAL_SERVER_ERROR, wrong))
    }
}

impl Drop for Tx {
    fn drop(&mut self) {
        *self.slot.0.lock().unwrap_or_else(PoisonError::into_inner) = self.open.take();
    }
}

impl Deref for Tx {
    type Target = Open;
    fn deref(&self) -> &Open {
        self.open.as_ref().expect("there until it is dropped")
    }
}

impl DerefMut for Tx {
    fn deref_mut(&mut self) -> &mut Open {
        self.open.as_mut().expect("there until it is dropped")
    }
}

impl Sealed for &mut Tx {}

impl Transaction for &mut Tx {
    async fn ask(self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
        (&mut **self).ask(sql, values).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_comes_again_byte_by_byte() {
        let name = HeaderValue::from_bytes(b"attachment; filename=\"caf\xe9.pdf\"").unwrap();
        let answer = Response::builder().status(201).header("content-disposition", &name).body(()).unwrap();
        let replayed =
            Kept::replay(&Kept::of(&answer.into_parts().0, b"\xff")).unwrap_or_else(|refusal| panic!("{}", refusal.1));
        assert_eq!((replayed.status(), &replayed.headers()["content-disposition"]), (StatusCode::CREATED, &name));
    }
}
