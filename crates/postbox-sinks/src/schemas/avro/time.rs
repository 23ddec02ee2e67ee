//! Avro's logical types for dates and times. Each is an integer in Avro, and ISO 8601 text or that integer in JSON.

use crate::schemas::json::{Fit, Mismatch};
use jiff::SignedDuration;
use jiff::civil::{self, Date, DateTime};
use postbox_input::internal::rfc3339;

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const DAY_NANOS: i128 = 86_400_000_000_000;
const SECOND_NANOS: i128 = 1_000_000_000;

/// The length of a date such as `2026-01-31`.
const DATE_BYTES: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Time {
    kind: Kind,
    unit_nanos: i128,
    /// Whether the integer has 32 bits.
    pub(super) is_int: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Date,
    OfDay,
    Instant,
    Local,
}

impl Time {
    /// Looks up a schema's `type` and `logicalType`, such as `long` and `timestamp-millis`. Only `date` names no unit.
    pub(super) fn named(base: &str, logical: &str) -> Option<Time> {
        let (name, unit) = logical.rsplit_once('-').unwrap_or((logical, "days"));
        let kind = match (base, name, unit) {
            ("int", "date", "days") => Kind::Date,
            ("int", "time", "millis") | ("long", "time", "micros") => Kind::OfDay,
            ("long", "timestamp", "millis" | "micros" | "nanos") => Kind::Instant,
            ("long", "local-timestamp", "millis" | "micros" | "nanos") => Kind::Local,
            _ => return None,
        };

        let unit_nanos = match unit {
            "days" => DAY_NANOS,
            "millis" => 1_000_000,
            "micros" => 1_000,
            _ => 1,
        };
        Some(Time { kind, unit_nanos, is_int: base == "int" })
    }

    /// Converts text to Avro's integer. Text that the integer cannot represent exactly is a `Mismatch`.
    pub(super) fn parse(self, text: &str) -> Fit<i64> {
        // jiff would ignore an offset, or the part that the type lacks.
        // The search skips the date, which has hyphens of its own. `[` starts a time zone, as in `[Europe/Paris]`.
        let has_offset = text.get(DATE_BYTES..).is_some_and(|time| time.contains(['+', '-', '[']));
        let is_time_only = !has_offset && text.bytes().all(|byte| byte.is_ascii_digit() || b":.".contains(&byte));
        let since_epoch = |time: DateTime| time.duration_since(EPOCH).as_nanos();

        let (nanos, example) = match self.kind {
            Kind::Date => {
                let date = text.parse::<Date>().ok().filter(|_| text.len() == DATE_BYTES);
                (date.map(|date| since_epoch(date.into())), "2026-01-31")
            }
            Kind::OfDay => {
                let time = text.parse::<civil::Time>().ok().filter(|_| is_time_only);
                (time.map(|time| time.duration_since(civil::Time::midnight()).as_nanos()), "09:30:00")
            }
            // jiff's `Timestamp` ends before 9999-12-31, which many applications write for "never".
            Kind::Instant => (rfc3339::parse(text).map(|time| time.as_nanos()), "2026-01-31T09:30:00Z"),
            Kind::Local => {
                let time = text.parse::<DateTime>().ok().filter(|_| !has_offset);
                (time.map(since_epoch), "2026-01-31T09:30:00")
            }
        };
        let nanos = nanos.ok_or_else(|| Mismatch::new(format!("is not written like {example}")))?;

        // jiff silently reads second 60 as 59, so only the text reveals a leap second. The compact form, as in
        // `235960.5`, has no colons and is accepted only without an offset.
        let without_fraction = text.split(['.', ',']).next().unwrap_or(text);
        if text.contains(":60") || without_fraction.ends_with("60") {
            return Err(Mismatch::new("is a leap second, which Avro cannot express"));
        }
        if nanos % self.unit_nanos != 0 {
            return Err(Mismatch::new("has more decimal places than the schema's unit of time"));
        }
        i64::try_from(nanos / self.unit_nanos).map_err(|_| Mismatch::new("is out of range"))
    }

    /// `None` for a value that ISO 8601 cannot express.
    pub(super) fn format(self, value: i64) -> Option<String> {
        let nanos = i128::from(value) * self.unit_nanos;
        let seconds = i64::try_from(nanos / SECOND_NANOS).ok()?;
        let time = rfc3339::in_utc(SignedDuration::new(seconds, (nanos % SECOND_NANOS) as i32))?;

        Some(match self.kind {
            Kind::Date => time.date().to_string(),
            Kind::OfDay => (0..DAY_NANOS).contains(&nanos).then(|| time.time().to_string())?,
            Kind::Instant => format!("{time}Z"),
            Kind::Local => time.to_string(),
        })
    }
}
