//! Exact conversions of a decimal number's text, and the variable-length integers that Avro and Protobuf share.
//!
//! A number is never rounded. If it does not fit its schema's type, the result (`Fit`) is a `Mismatch` with the reason.

use super::json::{Fit, Mismatch};
use std::fmt::LowerExp;
use std::str::FromStr;

/// More than the exact form of any double has.
const DIGITS_MAX: usize = 1_000;

/// More than any integer type has, so that the type's own range usually decides.
const INTEGER_DIGITS_MAX: u32 = 100;

/// How JSON writes the floats for which it has no number.
pub(super) const NON_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];

/// `digits` times ten to the `exponent`. The digits neither start nor end with 0, so zero has none.
#[derive(Debug, PartialEq)]
struct Decimal {
    is_negative: bool,
    digits: String,
    exponent: i64,
}

impl Decimal {
    fn parse(text: &str) -> Fit<Decimal> {
        let invalid = || Mismatch::new("is not a decimal number");
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let unsigned = mantissa.strip_prefix('-');
        let unsigned_text = unsigned.unwrap_or(mantissa);
        let (whole, fraction) = unsigned_text.split_once('.').unwrap_or((unsigned_text, ""));

        let all = [whole, fraction].concat();
        if whole.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(invalid());
        }

        // Each dropped trailing zero raises the exponent, and each decimal place lowers it: 12.50 is 125 times ten to
        // the -1.
        let significant = all.trim_end_matches('0');
        let shift = (all.len() - significant.len()) as i64 - fraction.len() as i64;
        let exponent = i64::from(exponent.parse::<i32>().map_err(|_| invalid())?) + shift;
        Ok(match significant.trim_start_matches('0') {
            "" => Decimal { is_negative: false, digits: String::new(), exponent: 0 },
            digits if digits.len() > DIGITS_MAX => return Err(Mismatch::new("has too many digits")),
            digits => Decimal { is_negative: unsigned.is_some(), digits: digits.into(), exponent },
        })
    }
}

/// The number times ten to the `scale`, as the text of an integer with at most `precision` digits.
pub(super) fn unscaled(text: &str, scale: u32, precision: u32) -> Fit<String> {
    let Decimal { is_negative, digits, exponent } = Decimal::parse(text)?;
    // This many zeros follow the digits. A negative count means that digits would have to be cut off.
    let zeros = exponent + i64::from(scale);
    match zeros {
        _ if digits.is_empty() => Ok("0".into()),
        ..0 if scale == 0 => Err(Mismatch::new("has a fraction, but must be a whole number")),
        ..0 => Err(Mismatch::new(format!("has more than {scale} decimal places"))),
        _ if digits.len() as i64 + zeros > i64::from(precision) => Err(Mismatch::new("is out of range")),
        _ => {
            let sign = if is_negative { "-" } else { "" };
            Ok(format!("{sign}{digits}{}", "0".repeat(zeros as usize)))
        }
    }
}

/// Also accepts a whole number that is written as `1.0` or `1e3`.
pub(super) fn integer<T: FromStr>(text: &str) -> Fit<T> {
    let out_of_range = |_| Mismatch::new(format!("is out of range for {}", std::any::type_name::<T>()));
    text.parse().or_else(|_| unscaled(text, 0, INTEGER_DIGITS_MAX)?.parse().map_err(out_of_range))
}

/// A number fits if its nearest float, written with as many digits, is the same number.
pub(super) fn float<T: FromStr + LowerExp>(text: &str) -> Fit<T> {
    let given = Decimal::parse(text)?;
    let value: T = text.parse().map_err(|_| Mismatch::new("is not a decimal number"))?;

    // The first comparison accepts the float's shortest form, such as 0.1. The second accepts a longer form of the same
    // float, such as 0.10000000000000001.
    let is_same = |written: String| Decimal::parse(&written).is_ok_and(|written| written == given);
    let decimals = given.digits.len().saturating_sub(1);
    if is_same(format!("{value:e}")) || is_same(format!("{value:.decimals$e}")) {
        return Ok(value);
    }
    Err(Mismatch::new(format!("would lose a digit as a {}-bit float", size_of::<T>() * 8)))
}

/// A float, or one of [`NON_FINITE`].
pub(super) fn real<T: FromStr + LowerExp>(text: &str) -> Fit<T> {
    if NON_FINITE.contains(&text)
        && let Ok(value) = text.parse::<T>()
    {
        return Ok(value);
    }
    float(text)
}

/// The number of decimal places, with trailing zeros.
pub(super) fn written_scale(text: &str) -> u32 {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let places = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len() as i64);
    places.saturating_sub(exponent.parse().unwrap_or(0)).try_into().unwrap_or(0)
}

/// Writes seven bits per byte, lowest first. The top bit of a byte means that another byte follows.
pub(super) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Writes a varint with the sign in its lowest bit, so that small negative numbers are short too.
pub(super) fn put_zigzag(out: &mut Vec<u8>, value: i64) {
    put_varint(out, ((value << 1) ^ (value >> 63)) as u64);
}

/// Reads what [`put_zigzag`] writes. Returns `None` if the input ends early, or the number exceeds 64 bits.
pub(super) fn take_zigzag(input: &mut &[u8]) -> Option<i64> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = *input.split_off_first()?;
        // Nine bytes hold 63 bits, so the tenth may add only one bit and must be the last.
        if shift == 63 && byte > 1 {
            return None;
        }
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((value >> 1) as i64 ^ -((value & 1) as i64));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_conversion_loses_a_digit() {
        assert_eq!(
            ["1.0", "1e3", "-0", "9223372036854775807"].map(|text| integer::<i64>(text).unwrap()),
            [1, 1000, 0, i64::MAX]
        );
        for text in ["1.5", "9223372036854775808", "1e2000000000", "1e99999999999", "0x10", ""] {
            assert!(integer::<i64>(text).is_err(), "{text}");
        }

        // 1152921504606846976 is 2^60, which is exact. The first integers that `f64` and `f32` cannot hold are 2^53 + 1
        // (9007199254740993) and 2^24 + 1 (16777217).
        for text in ["0.1", "0.10000000000000001", "1152921504606846976", "-0.0", "1e308", "19.990"] {
            assert_eq!(float::<f64>(text).unwrap(), text.parse::<f64>().unwrap());
        }
        for text in ["9007199254740993", "1e400", "1e-400", "0.123456789012345678901"] {
            assert!(float::<f64>(text).is_err(), "{text}");
        }
        assert!(float::<f32>("19.99").is_ok() && float::<f32>("16777217").is_err());

        // With a scale of 2 and a precision of 4, the largest number is 99.99.
        assert_eq!(["12.5", "-0.01", "0"].map(|text| unscaled(text, 2, 4).unwrap()), ["1250", "-1", "0"]);
        assert!(unscaled("0.001", 2, 4).is_err() && unscaled("100", 2, 4).is_err());
    }

    #[test]
    fn zigzag_numbers_round_trip() {
        for value in [0, -1, 64, i64::MIN, i64::MAX] {
            let mut bytes = Vec::new();
            put_zigzag(&mut bytes, value);
            assert_eq!(take_zigzag(&mut &bytes[..]), Some(value));
        }
        assert_eq!(take_zigzag(&mut &[0xff; 11][..]), None);
    }
}
