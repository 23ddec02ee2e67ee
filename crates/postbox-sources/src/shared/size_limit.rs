//! The limit on an event's size. The database compares the size, so an oversized event never reaches the relay's memory:
//! it arrives without its content, marked as unreadable, and becomes dead.

/// No limit: larger than any row, and small enough for SQL arithmetic.
pub(crate) const UNLIMITED: i64 = 1 << 40;

/// An oversized event keeps names up to this length, so that it still blocks its aggregate and can be identified.
const NAME_BYTES_MAX: usize = 1 << 16;

/// A configured limit, as a number that is safe in SQL arithmetic.
pub(crate) fn clamp(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(UNLIMITED).min(UNLIMITED)
}

/// SQL for a name column, such as `aggregate_id`. The query must define `oversize`: the event's size if it exceeds the
/// limit, and NULL otherwise.
pub(crate) fn name_sql(column: &str) -> String {
    format!(
        "CASE WHEN oversize IS NOT NULL \
         AND octet_length({column}) > {NAME_BYTES_MAX} THEN '(too long)' ELSE {column} END"
    )
}

/// SQL for a column that an oversized event loses.
pub(crate) fn content_sql(column: &str) -> String {
    format!("CASE WHEN oversize IS NULL THEN {column} END")
}

/// The dead event's error.
pub(crate) fn reason(bytes: i64) -> String {
    format!(
        "the event has at least {bytes} bytes, which exceeds the stream's event_bytes_max; \
         hint: shrink the row, or raise the limit and restart the relay, then run `postbox events retry`"
    )
}
