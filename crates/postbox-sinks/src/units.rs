//! Parses and formats the durations ("30s") and sizes ("16MB") used throughout the configuration.

use serde::{Deserialize, Deserializer, de};
use std::time::Duration;

/// Deserializes a duration: one or more integers with units (`ms`, `s`, `m`, `h`, `d`), such as "30s" or "1h30m".
///
/// # Errors
/// The text is not a duration, or uses the unit `M`, which could mean months or minutes.
pub fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(from)?;
    if text.split(|c: char| !c.is_ascii_alphabetic()).any(|unit| unit == "M") {
        return Err(de::Error::custom(format!(
            "\"{text}\" is ambiguous: M could mean months or minutes; \
             hint: write minutes as \"3m\" and months in days, as \"90d\""
        )));
    }
    let hint =
        || format!("\"{text}\" is not a duration; hint: use an integer and a unit (ms, s, m, h, d), as in \"30s\"");
    parse_units(&text, &DURATIONS).map(Duration::from_millis).ok_or_else(|| de::Error::custom(hint()))
}

/// Deserializes a size in bytes, such as "64KB", "16MB" or "1GB". Units are powers of 1,024, as in PostgreSQL.
///
/// # Errors
/// The text is not a size, or the size does not fit in `usize`.
pub fn size<'de, D: Deserializer<'de>>(from: D) -> Result<usize, D::Error> {
    let text = String::deserialize(from)?;
    let hint = || format!("\"{text}\" is not a size; hint: use an integer and a unit (B, KB, MB, GB), as in \"16MB\"");
    let bytes = parse_units(&text, &SIZES).and_then(|bytes| usize::try_from(bytes).ok());
    bytes.ok_or_else(|| de::Error::custom(hint()))
}

type Units = [(&'static str, u64)];
const DURATIONS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
const SIZES: [(&str, u64); 4] = [("GB", 1 << 30), ("MB", 1 << 20), ("KB", 1 << 10), ("B", 1)];

/// Sums a sequence of "NUMBER UNIT" pairs. Returns `None` on invalid syntax or overflow.
fn parse_units(text: &str, units: &Units) -> Option<u64> {
    let mut rest = text.trim();
    let mut sum = None;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit())?;
        let (number, tail) = rest.split_at(digits);
        let tail = tail.trim_start();
        let letters = tail.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(letters);
        let (_, factor) = units.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
        let part = number.parse::<u64>().ok()?.checked_mul(*factor)?;
        sum = Some(sum.unwrap_or(0u64).checked_add(part)?);
        rest = tail.trim_start();
    }
    sum
}

/// Formats the value in the largest unit that divides it evenly, so "1h30m" becomes "90m".
fn show_units(value: u64, units: &Units) -> String {
    let fits = |(_, factor): &&(&str, u64)| value >= *factor && value.is_multiple_of(*factor);
    let (unit, factor) = units.iter().find(fits).unwrap_or(&units[units.len() - 1]);
    format!("{}{unit}", value / factor)
}

/// Formats a duration in configuration syntax, such as "5m". Truncates to whole milliseconds.
pub fn show_duration(value: Duration) -> String {
    show_units(u64::try_from(value.as_millis()).unwrap_or(u64::MAX), &DURATIONS)
}

/// Formats a size in configuration syntax, such as "8MB".
pub fn show_size(bytes: usize) -> String {
    show_units(bytes as u64, &SIZES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_are_read_and_shown() {
        for (text, ms) in [("30s", 30_000), ("200ms", 200), ("5m", 300_000), ("1h30m", 5_400_000), ("7 d", 604_800_000)]
        {
            assert_eq!(parse_units(text, &DURATIONS), Some(ms), "{text}");
        }
        for text in ["", "30", "s", "-5s", "1.5s", "5 parsecs", "99999999999999999999s", "18446744073709551615d"] {
            assert_eq!(parse_units(text, &DURATIONS), None, "{text}");
        }
        assert_eq!(parse_units("16MB", &SIZES), Some(16 << 20));
        assert_eq!(show_duration(Duration::from_secs(300)), "5m");
        assert_eq!(show_duration(Duration::from_millis(90_500)), "90500ms");
        assert_eq!(show_duration(Duration::ZERO), "0ms");
        assert_eq!((show_size(8 << 20), show_size(1_500)), ("8MB".into(), "1500B".into()));
    }
}
