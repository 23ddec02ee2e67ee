//! The demo's unreliable billing service. It fails the first invoices until they are dead, and accepts them when an
//! operator retries them.

use crate::config::Settings;
use crate::failure::Failure;
use crate::intercept::{self, Interceptor};
use crate::monitor::locked;
use crate::run::Runner;
use crate::streams;
use postbox_engine::{Message, SendError, SendErrorKind};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

pub(super) const EVENT_TYPE: &str = "invoice.requested";
/// The orders up to this id request an invoice.
pub(super) const FAILING_INVOICES: i64 = 3;

/// The configured streams, with the billing service in front of their sinks.
pub(crate) fn runner(settings: &Settings) -> Result<Runner, Failure> {
    let streams = streams::build_wrapped(settings, &|sink| intercept::wrap(sink, Arc::<Billing>::default()))?;
    Ok(Runner::of_streams(streams))
}

/// Counts the attempts of each invoice.
#[derive(Default)]
struct Billing(Mutex<HashMap<String, u32>>);

impl Interceptor for Billing {
    fn before(&self, message: &Message) -> Result<(), SendError> {
        if message.event.event_type() != EVENT_TYPE {
            return Ok(());
        }

        let invoice = message.event.aggregate_id();
        let attempt = *locked(&self.0).entry(invoice.into()).and_modify(|attempts| *attempts += 1).or_insert(1);

        // The relay retries a `Failed` event by itself. A `Rejected` one is dead, and waits for an operator.
        // The third attempt is therefore the operator's retry. Invoice 2 differs only in its error text.
        let (kind, error) = match (attempt, invoice) {
            (1, _) => (SendErrorKind::Failed, "HTTP 500 Internal Server Error"),
            (2, "2") => (SendErrorKind::Rejected, "HTTP 404 Not Found: unknown customer"),
            (2, _) => (SendErrorKind::Rejected, "HTTP 422 Unprocessable Entity: the VAT number is missing"),
            _ => return Ok(()),
        };
        Err(SendError::new(kind, format!("demo billing service: {error}")))
    }
}
