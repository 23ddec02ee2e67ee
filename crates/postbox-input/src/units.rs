//! Parses and formats durations and sizes. Both are a sum of numbers with units, such as `1h30m` or `1.5 GiB`.
//!
//! The usual crates cannot do this job, because they would change the meaning of released input: they count `MB` in
//! powers of 1,000 or `M` as months, or refuse units in upper case or in another order.

use crate::InputError;
use std::time::Duration;

/// Each unit's size in milliseconds or bytes, and its names, largest first. Output uses the first name.
type Units = [(u64, &'static [&'static str])];

const DURATIONS: &Units = &[
    (604_800_000, &["w", "week", "weeks"]),
    (86_400_000, &["d", "day", "days"]),
    (3_600_000, &["h", "hr", "hrs", "hour", "hours"]),
    (60_000, &["m", "min", "mins", "minute", "minutes"]),
    (1_000, &["s", "sec", "secs", "second", "seconds"]),
    (1, &["ms", "msec", "millis", "millisecond", "milliseconds"]),
];
/// Units whose length varies. `M` could also mean minutes.
const CALENDAR: [&str; 7] = ["mo", "mon", "month", "months", "y", "year", "years"];

const SIZES: &Units = &[
    (1 << 40, &["TB", "TiB", "Ti", "T", "terabyte", "terabytes"]),
    (1 << 30, &["GB", "GiB", "Gi", "G", "gigabyte", "gigabytes"]),
    (1 << 20, &["MB", "MiB", "Mi", "M", "megabyte", "megabytes"]),
    (1 << 10, &["KB", "KiB", "Ki", "K", "kilobyte", "kilobytes"]),
    (1, &["B", "byte", "bytes"]),
];

/// Parses a duration, such as `30s`, `1h30m`, `1.5s`, `7 days` or `PT30S`. Fractions of a millisecond are dropped.
///
/// ```
/// assert_eq!(postbox_input::units::duration("1.5 min")?.as_secs(), 90);
/// # Ok::<(), postbox_input::InputError>(())
/// ```
///
/// # Errors
/// The text is not a duration, or has months or years, whose length varies.
pub fn duration(text: &str) -> Result<Duration, InputError> {
    let error = |problem: &str, hint| Err(InputError { problem: format!("{text:?} {problem}"), hint });
    let plain = from_iso_8601(text.trim()).unwrap_or_else(|| text.to_owned());
    let has_capital_m = words(&plain).any(|unit| unit == "M");
    let is_calendar_unit = |unit: &str| CALENDAR.contains(&&*unit.to_ascii_lowercase());

    // This comes first, because `sum` ignores case and would read `M` as minutes.
    if has_capital_m {
        error("is ambiguous: M could mean months or minutes", "write minutes as \"3m\" and months in days, as \"90d\"")
    } else if let Some(millis) = sum(&plain, DURATIONS) {
        Ok(Duration::from_millis(millis))
    } else if words(&plain).any(is_calendar_unit) {
        error("is ambiguous: months and years vary in length", "write the duration in days, as \"90d\"")
    } else {
        error("is not a duration", "use a number and a unit (ms, s, m, h, d, w), as in \"30s\" or \"7 days\"")
    }
}

/// Rewrites `P1DT5M` as `1D 5m`. An `M` before the `T` means months, so it stays in upper case, which `duration` refuses.
fn from_iso_8601(text: &str) -> Option<String> {
    let rest = text.strip_prefix('P')?;
    let (date, time) = rest.split_once('T').unwrap_or((rest, ""));
    Some(format!("{date} {}", time.to_ascii_lowercase()))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphabetic())
}

/// Parses a size, such as `16MB`, `16MiB` or `1.5 GB`. A bare number counts bytes. All units are powers of 1,024, as in
/// PostgreSQL.
///
/// ```
/// assert_eq!(postbox_input::units::size("16MiB")?, 16 << 20);
/// # Ok::<(), postbox_input::InputError>(())
/// ```
///
/// # Errors
/// The text is not a size, or the size does not fit in `usize`.
pub fn size(text: &str) -> Result<usize, InputError> {
    let bytes = text.trim().replace('_', "").parse().ok().or_else(|| sum(text, SIZES));
    bytes.and_then(|bytes| usize::try_from(bytes).ok()).ok_or_else(|| InputError {
        problem: format!("{text:?} is not a size"),
        hint: "use a number and a unit (B, KB, MB, GB), as in \"16MB\"",
    })
}

/// Adds up pairs of a number and a unit. Returns `None` on invalid syntax or overflow.
fn sum(text: &str, units: &Units) -> Option<u64> {
    let mut rest = text.trim();
    let mut sum = None;

    while !rest.is_empty() {
        let number_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(number_end);
        let tail = tail.trim_start();
        let unit_end = tail.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);

        let (factor, _) = units.iter().find(|(_, names)| names.iter().any(|name| name.eq_ignore_ascii_case(unit)))?;
        let amount = multiply(number, *factor)?;
        sum = Some(sum.unwrap_or(0_u64).checked_add(amount)?);
        rest = tail.trim_start();
    }
    sum
}

/// Multiplies a decimal number exactly, and rounds down.
fn multiply(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = [whole, fraction].concat().parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    (digits.checked_mul(factor.into())? / divisor).try_into().ok()
}

/// Uses the largest unit that divides the value evenly, so 1h30m becomes `90m`.
fn show(value: u64, units: &Units) -> String {
    let fits = |(factor, _): &&(u64, _)| value >= *factor && value.is_multiple_of(*factor);
    let (factor, names) = units.iter().find(fits).unwrap_or(&units[units.len() - 1]);
    format!("{}{}", value / factor, names[0])
}

/// Formats a duration in days or a smaller unit, such as `5m`. Truncates to whole milliseconds.
pub fn show_duration(value: Duration) -> String {
    show(u64::try_from(value.as_millis()).unwrap_or(u64::MAX), &DURATIONS[1..])
}

/// Formats a size in gigabytes or a smaller unit, such as `8MB`.
pub fn show_size(bytes: usize) -> String {
    show(bytes as u64, &SIZES[1..])
}
