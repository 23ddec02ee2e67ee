//! What a relay logs while it waits for a lease.
//!
//! The lease is the time-limited lock that lets one relay send. On SQLite, a killed relay keeps it until it expires.

use crate::support::lease;
use crate::support::outbox::Outbox;

#[test]
fn a_restarted_relay_does_not_call_itself_another_relay() {
    let outbox = Outbox::sqlite();
    let folder = outbox.folder.env("POSTBOX__RELAY__NAME", "only").env(lease::VARIABLE, lease::LONG);
    folder.leading_relay().kill();

    let restarted = folder.relay(&[]);
    restarted.stderr.wait_for("this relay's own name");
    assert!(!restarted.stderr.text().contains("another relay"), "{}", restarted.stderr.text());
}
