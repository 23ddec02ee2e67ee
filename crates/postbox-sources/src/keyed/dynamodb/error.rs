//! Sends SDK requests, and classifies their errors by AWS error code.

use aws_sdk_dynamodb::config::http::HttpResponse;
use aws_sdk_dynamodb::error::{ProvideErrorMetadata, SdkError};
use futures_util::future::BoxFuture;
use postbox_engine::{SourceError, SourceErrorKind};
use std::error::Error;

/// A failed request.
#[derive(Debug)]
pub(super) struct Fault {
    /// The API operation and its table.
    request: String,
    /// `None` if the service did not answer.
    code: Option<String>,
    cause: Box<dyn Error + Send + Sync>,
}

/// Boxes the request, because the SDK's futures are large. `operation` is the API's name for it.
pub(super) fn call<'a, T, E: ProvideErrorMetadata + Error + Send + Sync + 'static>(
    operation: &'a str,
    table: &'a str,
    request: impl Future<Output = Result<T, SdkError<E, HttpResponse>>> + Send + 'a,
) -> BoxFuture<'a, Result<T, Fault>> {
    let request = Box::pin(request);
    Box::pin(async move { request.await.map_err(|error| Fault::new(operation, table, error)) })
}

impl Fault {
    pub(super) fn new<E: ProvideErrorMetadata + Error + Send + Sync + 'static>(
        operation: &str,
        table: &str,
        error: SdkError<E, HttpResponse>,
    ) -> Fault {
        let code = error.as_service_error().and_then(|error| error.code()).map(str::to_owned);
        Fault { request: format!("{operation} on table {table}"), code, cause: error.into() }
    }

    pub(super) fn is(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }

    pub(super) fn is_not_found(&self) -> bool {
        self.is("ResourceNotFoundException")
    }
}

impl From<Fault> for SourceError {
    fn from(Fault { request, code, cause }: Fault) -> SourceError {
        use SourceErrorKind::{Refused, Unavailable};
        let (kind, hint) = match code.as_deref().unwrap_or_default() {
            "ResourceNotFoundException" => (Refused, "check the region, or run `postbox migrate`"),
            "AccessDeniedException" => (Refused, "allow the action in the IAM policy; see docs/sources/dynamodb.md"),
            "UnrecognizedClientException" | "InvalidSignatureException" => {
                (Refused, "check the credentials with `aws sts get-caller-identity`")
            }
            "ValidationException" => (Refused, "run `postbox check`"),
            "ProvisionedThroughputExceededException" | "ThrottlingException" | "RequestLimitExceeded" => {
                (Unavailable, "raise the table's capacity or the account's quota")
            }
            "LimitExceededException" => (Unavailable, "a shard supports only two readers; raise poll_interval"),
            _ => (Unavailable, "check `region`, `endpoint`, the AWS credentials and the network"),
        };

        // The outermost error only says "service error" or "dispatch failure".
        let mut causes: Vec<String> =
            std::iter::successors(cause.source(), |error| (*error).source()).map(ToString::to_string).collect();
        if code.is_some() {
            causes.truncate(1);
        }
        let reason = if causes.is_empty() { cause.to_string() } else { causes.join(": ") };
        SourceError::new(kind, format!("DynamoDB {request} failed: {reason}; hint: {hint}")).caused_by(cause)
    }
}
