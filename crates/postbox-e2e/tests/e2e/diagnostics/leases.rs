//! What a relay logs while it waits for a lease.
//!
//! The lease is the time-limited lock that lets one relay send. On SQLite, a killed relay keeps it until it expires.

use crate::support::site::{Site, on_both_databases};

on_both_databases!(a_restarted_relay_does_not_call_itself_another_relay);

fn a_restarted_relay_does_not_call_itself_another_relay(outbox: &Site) {
    outbox.write_config("[relay]\nname = 'only'");
    // It stands for a process whose host has failed. PostgreSQL would notice a kill at once.
    let _predecessor = outbox.folder.leading_relay();

    let restarted = outbox.folder.relay(&[]);
    restarted.stderr.wait_for("this relay's own name");
    assert!(!restarted.stderr.text().contains("another relay"), "{}", restarted.stderr.text());
}
