//! Decides whether the tenant under which a key was looked up identifies the request's caller.
//!
//! If it may not, the stored response is bound to its caller: only a retry with the same headers gets it. Outer layers
//! run before the middleware. Inner layers run between the middleware and the handler, and a replay skips them.

use super::Receipts;
use ::axum::http::header::{AUTHORIZATION, COOKIE};
use ::axum::http::request::Parts;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

const NO_TENANT: &str = "a request has credentials, but all callers share their idempotency keys; \
                         hint: set `Receipts::tenant`";
const WRONG_ORDER: &str = "the tenant was not known when the key was looked up, so a replay would skip authentication; \
                           hint: add the authentication layer after postbox::axum::once";

/// One request's idempotency key, and the tenant under which the middleware looks it up.
pub(super) struct KeyScope {
    receipts: Receipts,
    key: String,
    /// The request before the inner layers.
    request: Parts,
    pub(super) tenant: String,
    /// The request has credentials that no outer layer has turned into a tenant. Such a request gets a stored response only
    /// if that is bound to the same caller.
    pub(super) has_unresolved_credentials: bool,
    /// Whether the inner layers have changed the tenant. It stays unset unless the handler extracts `Tx`.
    differs_inside: OnceLock<bool>,
}

impl KeyScope {
    pub(super) fn new(receipts: Receipts, key: String, request: Parts) -> KeyScope {
        let tenant = receipts.tenant.as_ref().map_or(String::new(), |tenant_of| tenant_of(&request));
        let has_tenant_option = receipts.tenant.is_some();
        let has_credentials = request.headers.contains_key(AUTHORIZATION) || request.headers.contains_key(COOKIE);
        // With neither option, all callers share their keys, and credentials cause only the warning below.
        let expects_tenant = has_tenant_option || receipts.is_strict;
        let has_unresolved_credentials = tenant.is_empty() && has_credentials && expects_tenant;

        let scope =
            KeyScope { receipts, key, request, tenant, has_unresolved_credentials, differs_inside: OnceLock::new() };
        if has_credentials && !has_tenant_option {
            scope.warn(NO_TENANT);
        }
        scope
    }

    /// A hash of the key and of all headers, except those that are known to change between retries.
    pub(super) fn caller(&self) -> String {
        super::caller::hash(&self.key, &self.request)
    }

    /// Detects an inner layer that sets the tenant, which is an error in strict mode and a warning otherwise.
    pub(super) fn check(&self, inner: &Parts) -> Result<(), &'static str> {
        // Only additions count, because the inner layers may also have removed a header or a path's prefix.
        let mut request = self.request.clone();
        request.headers.extend(inner.headers.clone());
        request.extensions.extend(inner.extensions.clone());

        // A login or a logout changes a session that the original request shares. If that request now has another
        // tenant too, the cause is such a change, and not the order of the layers.
        let differs_inside = *self.differs_inside.get_or_init(|| self.differs_in(&request));
        if !differs_inside || self.differs_in(&self.request) {
            return Ok(());
        }

        if self.receipts.is_strict {
            tracing::error!("idempotent request failed: {WRONG_ORDER}");
            return Err(WRONG_ORDER);
        }
        self.warn(WRONG_ORDER);
        Ok(())
    }

    /// Whether different callers may share this tenant's keys. The middleware asks after the handler has returned.
    pub(super) fn must_bind_response(&self) -> bool {
        let is_guest = self.receipts.tenant.is_some() && self.tenant.is_empty();
        // Without `Tx`, `check` has not run. An empty tenant may then belong to a user whom an inner layer has
        // authenticated.
        let may_differ_inside = self.differs_inside.get().copied().unwrap_or(is_guest);

        // The last condition detects a handler that has logged a user in or out.
        self.has_unresolved_credentials || may_differ_inside || self.differs_in(&self.request)
    }

    /// Whether `request` now yields another tenant than at the lookup. After a logout, a closure that expects a user panics.
    /// The request must still be served, so a panic counts as a difference.
    fn differs_in(&self, request: &Parts) -> bool {
        let Some(tenant_of) = &self.receipts.tenant else { return false };
        catch_unwind(AssertUnwindSafe(|| tenant_of(request) != self.tenant)).unwrap_or(true)
    }

    fn warn(&self, message: &str) {
        self.receipts.warning.call_once(|| tracing::warn!(operation = %self.receipts.operation, "{message}"));
    }
}
