//! Checks the deliveries of a peer, which is one of the publishers that `cargo x bench peers` compares.

use crate::audit::{Audit, Mismatch, Seen};
use crate::load::nth_event;
use anyhow::{Result, ensure};

/// Checks that each of the load generator's events `0..events` arrived exactly once, and in order.
pub(super) fn require_numbered_exactly_once(audit: &Audit, events: u64) -> Result<()> {
    require_exactly_once(audit, (0..events).map(nth_event))
}

/// Checks that each of the committed events arrived exactly once, and in order.
pub(super) fn require_exactly_once(audit: &Audit, expected: impl Iterator<Item = Seen>) -> Result<()> {
    require_at_least_once(audit, expected)?;
    ensure!(audit.duplicated == 0, "{} duplicated", audit.duplicated);
    Ok(())
}

/// Fails unless exactly the committed events arrived, in order. Duplicates are allowed.
pub(super) fn require_at_least_once(audit: &Audit, expected: impl Iterator<Item = Seen>) -> Result<()> {
    let Mismatch { lost, phantom } = audit.against(expected);
    let reordered = audit.reordered;
    ensure!(lost + phantom + reordered == 0, "{lost} lost, {reordered} reordered, {phantom} never committed");
    Ok(())
}
