//! Reads the queue's times. A date library would add to the build of every application, for one fixed format.

use serde::{Deserialize, Deserializer};
use std::time::{Duration, SystemTime};

/// The days from 1 March of the year 0 to 1 January 1970.
const EPOCH_DAYS: i64 = 719_468;
const FRACTION_DIGITS: usize = 6;

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse(&text).ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not an ISO 8601 time")))
}

/// The time that is this many microseconds after the Unix epoch, or before it.
pub(super) fn from_micros(micros: i64) -> SystemTime {
    let distance = Duration::from_micros(micros.unsigned_abs());
    if micros < 0 { SystemTime::UNIX_EPOCH - distance } else { SystemTime::UNIX_EPOCH + distance }
}

/// Reads a time such as `2026-03-01T12:30:00.25+01:00`. The fraction is optional, and `Z` can replace the offset.
fn parse(text: &str) -> Option<SystemTime> {
    let (date, rest) = text.split_once('T')?;
    let (time, offset) = rest.split_at(rest.find(['Z', '+', '-'])?);
    let (time, fraction) = time.split_once('.').unwrap_or((time, ""));

    let [year, month, day] = numbers(date, '-')?;
    let [hours, minutes, seconds] = numbers(time, ':')?;
    let micros: i64 = format!("{fraction:0<FRACTION_DIGITS$.FRACTION_DIGITS$}").parse().ok()?;

    let hours = days_since_epoch(year, month, day) * 24 + hours;
    let minutes = hours * 60 + minutes - offset_minutes(offset)?;
    Some(from_micros((minutes * 60 + seconds) * 1_000_000 + micros))
}

fn offset_minutes(offset: &str) -> Option<i64> {
    if offset == "Z" {
        return Some(0);
    }

    let (sign, distance) = offset.split_at(1);
    let [hours, minutes] = numbers(distance, ':')?;
    let minutes = hours * 60 + minutes;
    Some(if sign == "-" { -minutes } else { minutes })
}

/// Each number fits into 16 bits, so the sums above cannot overflow.
fn numbers<const COUNT: usize>(text: &str, separator: char) -> Option<[i64; COUNT]> {
    let numbers: Option<Vec<i64>> = text.split(separator).map(|part| part.parse::<u16>().ok().map(i64::from)).collect();
    numbers?.try_into().ok()
}

/// Counts in years that begin in March, so that a leap day is the last day of its year.
fn days_since_epoch(year: i64, month: i64, day: i64) -> i64 {
    let (year, months_since_march) = if month < 3 { (year - 1, month + 9) } else { (year, month - 3) };
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    // From March on, each five months have 153 days.
    let day_of_year = (153 * months_since_march + 2) / 5 + day - 1;

    year * 365 + leap_days + day_of_year - EPOCH_DAYS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_with_their_fraction_and_offset() {
        for (text, micros) in [
            ("1970-01-01T00:00:00Z", 0),
            ("1969-12-31T23:59:59.75Z", -250_000),
            ("2000-02-29T12:00:00.000001+00:00", 951_825_600_000_001),
            ("2100-03-01T05:30:00+05:30", 4_107_542_400_000_000),
            ("2023-12-31T16:00:00.123456789-08:00", 1_704_067_200_123_456),
        ] {
            assert_eq!(parse(text), Some(from_micros(micros)), "{text}");
        }

        for text in ["", "infinity", "2024-01-01T00:00:00", "2024-01-01T00:00Z"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
