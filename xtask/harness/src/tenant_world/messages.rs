//! Finds out whose event a message is, and gives each tenant its own range of keys in the audit.
//!
//! A tenant is a customer with an outbox of its own. All tenants share one topic. The audit identifies an event by its key,
//! a numeric aggregate id below `KEYS`, and its sequence number.

use crate::audit::{self, Seen};
use crate::load::KEYS;
use anyhow::{Context, Result};
use rdkafka::Message;
use rdkafka::message::{BorrowedMessage, Headers};
use serde_json::Value;
use std::fmt;

/// A tenant, by its number. Tenant 7 has the name `t7`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Tenant(pub(crate) u64);

impl Tenant {
    fn named(name: &str) -> Option<Tenant> {
        name.strip_prefix('t')?.parse().ok().map(Tenant)
    }

    /// Makes an event's key unique among all tenants, which use the same aggregate ids.
    pub(crate) fn qualify(self, event: Seen) -> Seen {
        Seen { key: self.0 * KEYS + event.key, ..event }
    }

    /// The inverse of `qualify`.
    pub(crate) fn split(event: Seen) -> (Tenant, Seen) {
        (Tenant(event.key / KEYS), Seen { key: event.key % KEYS, ..event })
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "t{}", self.0)
    }
}

/// Adds a tenant's name to a payload from `load::payload`. The audit needs the sequence number to stay first.
pub(crate) fn name_in_payload(payload: &str, tenant: &str) -> String {
    payload.replacen(',', &format!(",\"tenant\":\"{tenant}\","), 1)
}

/// The tenants that the parts of a message name. The relay sets the header and the key's prefix, as in `t7/42`. If either
/// differs from the payload, the relay has labelled the event wrongly.
#[derive(Debug)]
pub(super) struct Marks {
    header: Option<Tenant>,
    key: Option<Tenant>,
    payload: Option<Tenant>,
}

impl Marks {
    fn read(header: &[u8], key: &[u8], payload: &[u8]) -> Marks {
        let payload: Value = serde_json::from_slice(payload).unwrap_or_default();

        Marks {
            header: Tenant::named(&String::from_utf8_lossy(header)),
            key: String::from_utf8_lossy(key).split_once('/').and_then(|(name, _)| Tenant::named(name)),
            payload: payload["tenant"].as_str().and_then(Tenant::named),
        }
    }

    pub(super) fn agree(&self) -> bool {
        self.payload.is_some() && self.header == self.payload && self.key == self.payload
    }

    /// The payload comes first, because only the writer has set it.
    fn owner(&self) -> Option<Tenant> {
        self.payload.or(self.header).or(self.key)
    }
}

/// Returns the message's event, with a qualified key.
pub(super) fn parse(message: &BorrowedMessage<'_>) -> Result<(Seen, Marks)> {
    let event = audit::parse(message)?;

    let header = message.headers().and_then(|all| all.iter().find(|header| header.key == "postbox-tenant")?.value);
    let key = message.key().unwrap_or_default();
    let marks = Marks::read(header.unwrap_or_default(), key, message.payload().unwrap_or_default());

    let owner = marks.owner().context("a message names no tenant")?;
    Ok((owner.qualify(event), marks))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load;

    #[test]
    fn header_key_and_payload_must_name_one_tenant() {
        let payload = name_in_payload(&load::payload(1, 50), "t7");
        let read = |header: &str, key: &str| Marks::read(header.as_bytes(), key.as_bytes(), payload.as_bytes());

        assert!(read("t7", "t7/42").agree());
        for (header, key) in [("t8", "t7/42"), ("t7", "t8/42"), ("t8", "t8/42"), ("", "t7/42"), ("t7", "42")] {
            assert!(!read(header, key).agree(), "{header} {key}");
            assert_eq!(read(header, key).owner(), Some(Tenant(7)));
        }
    }

    #[test]
    fn tenants_do_not_share_a_key() {
        let event = Seen { key: 42, seq: 1, event_id: 9 };

        assert_ne!(Tenant(0).qualify(event), Tenant(1).qualify(event));
        assert_eq!(Tenant::split(Tenant(3).qualify(event)), (Tenant(3), event));
    }
}
