//! The limit on an event's size. The database compares the size, so an oversized event never reaches the relay's memory:
//! it arrives without its content, marked as unreadable, and becomes dead.

use crate::{AnyGroup, AnySource};
use postbox_engine::{ClaimLimit, Group, SourceError, View};

/// No limit: larger than any row, and small enough for SQL arithmetic.
pub(crate) const UNLIMITED: i64 = 1 << 40;

/// An oversized event keeps names up to this length, so that it still blocks its aggregate and can be identified.
const NAME_BYTES_MAX: usize = 1 << 16;

/// SQL for a name column of a row whose size is `oversize`, which is null within the limit.
pub(crate) fn name_sql(column: &str) -> String {
    format!(
        "CASE WHEN oversize IS NOT NULL AND octet_length({column}) > {NAME_BYTES_MAX} THEN '(too long)' ELSE {column} END"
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

/// A stream whose sources do not fetch oversized events; made by [`AnyGroup::with_event_bytes_max`].
pub struct SizeLimited {
    group: AnyGroup,
    bytes_max: i64,
}

impl AnyGroup {
    /// Makes every event dead whose payload, headers and names together exceed `bytes`.
    pub fn with_event_bytes_max(self, bytes: usize) -> SizeLimited {
        SizeLimited { group: self, bytes_max: i64::try_from(bytes).unwrap_or(UNLIMITED).min(UNLIMITED) }
    }
}

impl Group for SizeLimited {
    type Source = AnySource;

    async fn look(&self) -> Result<View, SourceError> {
        self.group.look().await
    }

    fn source(&self, shard: u16, shards: u16, hand: ClaimLimit) -> AnySource {
        self.group.limited_source(shard, shards, hand, self.bytes_max)
    }

    async fn leave(&self) {
        self.group.leave().await;
    }
}
