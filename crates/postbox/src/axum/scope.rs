//! Decides whether the tenant under which a key was looked up identifies the request's caller.

use super::Receipts;
use ::axum::http::header::{AUTHORIZATION, COOKIE};
use ::axum::http::request::Parts;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

const NO_TENANT: &str = "a request has credentials, but all callers share their idempotency keys; \
                         hint: set `Receipts::tenant`";
const WRONG_ORDER: &str = "the tenant was not known when the key was looked up, so a replay would skip authentication; \
                           hint: add the authentication layer after postbox::axum::once";

pub(super) struct KeyScope {
    receipts: Receipts,
    key: String,
    /// The request before the inner layers.
    request: Parts,
    pub(super) tenant: String,
    /// The request has credentials that no outer layer has turned into a tenant.
    pub(super) begins_in_doubt: bool,
    /// Whether the tenant was another after the inner layers. Only the extraction of `Tx` shows that.
    differs_inside: OnceLock<bool>,
}

impl KeyScope {
    pub(super) fn new(receipts: Receipts, key: String, request: Parts) -> KeyScope {
        let tenant = receipts.tenant.as_ref().map_or(String::new(), |tenant_of| tenant_of(&request));
        let has_option = receipts.tenant.is_some();
        let has_credentials = request.headers.contains_key(AUTHORIZATION) || request.headers.contains_key(COOKIE);
        let begins_in_doubt = tenant.is_empty() && has_credentials && (has_option || receipts.is_strict);

        let scope = KeyScope { receipts, key, request, tenant, begins_in_doubt, differs_inside: OnceLock::new() };
        if has_credentials && !has_option {
            scope.warn(NO_TENANT);
        }
        scope
    }

    pub(super) fn caller(&self) -> String {
        super::caller::hash(&self.key, &self.request)
    }

    /// Only what the inner layers have set counts. They may also have removed a header or a path's prefix.
    pub(super) fn check(&self, inner: &Parts) -> Result<(), &'static str> {
        let mut request = self.request.clone();
        request.headers.extend(inner.headers.clone());
        request.extensions.extend(inner.extensions.clone());

        // A login or a logout changes a session that the original request shares.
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

    pub(super) fn ends_in_doubt(&self) -> bool {
        let is_guest = self.receipts.tenant.is_some() && self.tenant.is_empty();
        let may_differ_inside = self.differs_inside.get().copied().unwrap_or(is_guest);

        self.begins_in_doubt || may_differ_inside || self.differs_in(&self.request)
    }

    /// After a logout, a closure that expects a user panics. The request must still be served.
    fn differs_in(&self, request: &Parts) -> bool {
        let Some(tenant_of) = &self.receipts.tenant else { return false };
        catch_unwind(AssertUnwindSafe(|| tenant_of(request) != self.tenant)).unwrap_or(true)
    }

    fn warn(&self, message: &str) {
        self.receipts.warning.call_once(|| tracing::warn!(operation = %self.receipts.operation, "{message}"));
    }
}
