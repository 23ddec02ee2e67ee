//! Passes a token to librdkafka through its C API.
//!
//! The rdkafka crate's token callback cannot set SASL extensions. It would also block the thread that serves delivery
//! reports and rebalances for as long as the token endpoint takes to respond.

use super::Token;
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::IsError;
use secrecy::ExposeSecret;
use std::ffi::{CStr, CString, c_char};
use std::time::UNIX_EPOCH;

/// Sets the token for the client's future connections and re-authentications. The error never quotes the token.
#[allow(unsafe_code)]
pub(super) fn set_token<C: ClientContext>(client: &Client<C>, token: &Token) -> Result<(), String> {
    let c_string = |text: &str| CString::new(text).map_err(|_| "the token contains a NUL character".to_owned());
    let value = c_string(token.value.expose_secret())?;
    let principal = c_string(&token.principal)?;
    // librdkafka takes the extensions as one array of alternating names and values.
    let extensions = token.extensions.iter().flat_map(|(name, value)| [c_string(name), c_string(value)]);
    let extensions = extensions.collect::<Result<Vec<_>, _>>()?;
    let mut pointers: Vec<*const c_char> = extensions.iter().map(|text| text.as_ptr()).collect();
    let expires_at = token.expires_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();

    let mut reason = [0_u8; 256];
    // SAFETY: the borrow keeps the client alive, and the function is thread-safe. All strings are NUL-terminated and
    // outlive the call, which copies them. Both lengths are those of the arrays that they follow.
    let code = unsafe {
        rdkafka::bindings::rd_kafka_oauthbearer_set_token(
            client.native_ptr(),
            value.as_ptr(),
            i64::try_from(expires_at).unwrap_or_default(),
            principal.as_ptr(),
            pointers.as_mut_ptr(),
            pointers.len(),
            reason.as_mut_ptr().cast(),
            reason.len(),
        )
    };

    if code.is_error() {
        return Err(CStr::from_bytes_until_nul(&reason).unwrap_or_default().to_string_lossy().into_owned());
    }
    Ok(())
}
