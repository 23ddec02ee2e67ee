//! What a lease's row keeps of relays that ended in silence: the same on every database.

mod lease_error;

pub(crate) use lease_error::LeaseError;
use postbox_engine::{Crashes, HeldId};

/// An event as the row names it.
pub(crate) fn name((id, replay): HeldId) -> String {
    format!("{id}/{replay}")
}

/// The columns crashes, suspect and alone.
pub(crate) fn read(relays: i32, suspect: Option<&str>, alone: i32) -> Crashes {
    let suspect = suspect.and_then(|text| {
        let (id, replay) = text.split_once('/')?;
        Some((id.parse().ok()?, replay.parse().ok()?))
    });
    Crashes { relays: relays.unsigned_abs(), suspect, alone: alone.unsigned_abs() }
}

/// What the row says once its lease is taken: `crashed` is the condition that its last holder ended in silence. It is blamed
/// on the event that was alone in hand, if the destination was not out: then relays are killed for other reasons. What keeps
/// retention from working ([`LeaseError::Retention`]) is none.
pub(crate) fn counted(crashed: &str) -> String {
    let blamed = format!("{crashed} AND hand IS NOT NULL AND (error IS NULL OR {})", LeaseError::Retention.predicate());
    format!(
        "crashes = crashes + CASE WHEN {crashed} THEN 1 ELSE 0 END, suspect = CASE WHEN {blamed} THEN hand ELSE suspect END, \
         alone = CASE WHEN {blamed} THEN 1 + CASE WHEN hand = suspect THEN alone ELSE 0 END ELSE alone END, hand = NULL"
    )
}

/// The event that is alone in hand from now on; none: earlier crashes are past. With what keeps the relay from sending, which
/// may be nothing any more.
pub(crate) fn suspected(hand: &str, trouble: &str) -> String {
    format!(
        "hand = {hand}, error = {trouble}, crashes = CASE WHEN {hand} IS NULL THEN 0 ELSE crashes END, \
         suspect = CASE WHEN {hand} IS NULL THEN NULL ELSE suspect END, alone = CASE WHEN {hand} IS NULL THEN 0 ELSE alone END"
    )
}
