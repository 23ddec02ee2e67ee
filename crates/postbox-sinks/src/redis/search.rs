//! Reads a stream for `postbox reconcile`, with `XRANGE`, which no consumer group notices.

use super::RedisSink;
use crate::search::{Expiry, Search};
use redis::{FromRedisValue, Value};
use std::collections::HashMap;

/// Each entry arrives with its payload, so a read aims at this many bytes, and starts small.
const BYTES: usize = 4 << 20;
const ENTRIES_MAX: usize = 4_000;

/// An entry's id, and its fields and values in turn.
type Entry = (String, Vec<Vec<u8>>);

impl RedisSink {
    pub(super) async fn search_stream(&self, key: &str, search: &mut Search) -> Result<Expiry, String> {
        let failed = |error| format!("cannot read the stream {key:?}: {error}; hint: the user needs XRANGE and XINFO");
        let (mut start, mut count) = ((search.since() / 1_000).to_string(), 16);
        if self.run::<u64>(redis::cmd("EXISTS").arg(key)).await.map_err(failed)? == 0 {
            return Ok(Expiry::default());
        }
        let end = text(&self.stream_info(key).await.map_err(failed)?, "last-generated-id").unwrap_or("+".into());
        while !search.is_complete() {
            let range = redis::cmd("XRANGE").arg(key).arg(&start).arg(&end).arg("COUNT").arg(count).clone();
            let entries: Vec<Entry> = self.run(&range).await.map_err(failed)?;
            for (_, fields) in &entries {
                let field = |name: &str| fields.chunks_exact(2).find(|pair| pair[0] == name.as_bytes());
                if let (Some(id), None) = (field("event_id"), field("dead-reason")) {
                    search.saw(&id[1]);
                }
            }
            let Some((last, _)) = entries.last() else { break };
            let bytes: usize = entries.iter().flat_map(|(_, fields)| fields).map(Vec::len).sum();
            (start, count) =
                (format!("({last}"), (BYTES * entries.len() / bytes.max(1)).clamp(1, ENTRIES_MAX.min(8 * count)));
        }
        Ok(Self::expiry(key, &self.stream_info(key).await.map_err(failed)?))
    }

    async fn stream_info(&self, key: &str) -> Result<HashMap<String, Value>, String> {
        self.run(redis::cmd("XINFO").arg("STREAM").arg(key)).await
    }

    /// Trimming is by design, and `XDEL` is not. Redis counts only their sum, and Redis 6 not even that.
    fn expiry(key: &str, info: &HashMap<String, Value>) -> Expiry {
        let number = |name| text(info, name).and_then(|text| text.parse::<u64>().ok());
        let removed = number("entries-added").zip(number("length")).map(|(added, length)| added.saturating_sub(length));
        let has_deleted = text(info, "max-deleted-entry-id").is_some_and(|id| id != "0-0");
        if removed == Some(has_deleted.into()) {
            return Expiry::default();
        }
        let first = info.get("first-entry").and_then(|entry| Entry::from_redis_value_ref(entry).ok());
        let millis = first.and_then(|(id, _)| id.split('-').next()?.parse::<i64>().ok());
        let horizon = millis.map_or(i64::MAX, |millis| millis.saturating_mul(1_000).saturating_add(999));
        Expiry::until(
            horizon,
            format!("the stream {key:?} {} trimmed", if has_deleted { "may have been" } else { "was" }),
        )
    }
}

fn text(info: &HashMap<String, Value>, name: &str) -> Option<String> {
    String::from_redis_value_ref(info.get(name)?).ok()
}
