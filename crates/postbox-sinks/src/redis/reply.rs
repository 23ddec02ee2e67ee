//! The parts of Redis's replies that reading, searching and trimming share.

use redis::{FromRedisValue, Value};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

pub(super) const UNEXPECTED: &str = "Redis sent an unexpected reply; hint: use Redis 6.2 or later";

/// What `XINFO` says about a stream, a group or a member.
pub(super) type Info = HashMap<String, Value>;

/// An entry's id: the time in milliseconds since 1970, and a sequence number within that millisecond.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct Id(pub(super) u64, pub(super) u64);

impl Id {
    pub(super) fn parse(text: &str) -> Option<Id> {
        let (millis, number) = text.split_once('-')?;
        Some(Id(millis.parse().ok()?, number.parse().ok()?))
    }
}

impl std::fmt::Display for Id {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.0, self.1)
    }
}

/// Returns `None` if the field is missing, null or of another type.
pub(super) fn field<T: FromRedisValue>(info: &Info, name: &str) -> Option<T> {
    let value = info.get(name).filter(|value| **value != Value::Nil)?;
    T::from_redis_value_ref(value).ok()
}
