//! Writes BSON as plain JSON. `docs/sources/mongodb.md` states the rules, which must never change.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mongodb::bson::spec::BinarySubtype;
use mongodb::bson::{Bson, RawBsonRef};
use postbox_input::internal::rfc3339;
use std::borrow::Cow;
use uuid::Uuid;

/// Up to this value, a double holds every integer.
const EXACT_MAX: f64 = (1_u64 << 53) as f64;

/// The number, if it is an integer. JavaScript stores large integers as doubles.
pub(super) fn integer(value: RawBsonRef<'_>) -> Option<i64> {
    match value {
        RawBsonRef::Int32(number) => Some(number.into()),
        RawBsonRef::Int64(number) => Some(number),
        RawBsonRef::Double(number) if number.fract() == 0.0 && number.abs() <= EXACT_MAX => Some(number as i64),
        _ => None,
    }
}

/// The text of a value that JSON writes as a string.
pub(super) fn text(value: RawBsonRef<'_>) -> Option<Cow<'_, str>> {
    Some(match value {
        RawBsonRef::String(text) => text.into(),
        RawBsonRef::ObjectId(id) => id.to_hex().into(),
        RawBsonRef::DateTime(time) => {
            format!("{:.3}Z", rfc3339::in_utc(jiff::SignedDuration::from_millis(time.timestamp_millis()))?).into()
        }
        RawBsonRef::Binary(binary) => match Uuid::from_slice(binary.bytes) {
            Ok(uuid) if binary.subtype == BinarySubtype::Uuid => uuid.to_string().into(),
            _ => STANDARD.encode(binary.bytes).into(),
        },
        _ => return None,
    })
}

/// `None` if the value is not valid BSON.
pub(super) fn encode(value: RawBsonRef<'_>) -> Option<String> {
    let mut json = Vec::new();
    write(value, &mut json)?;
    String::from_utf8(json).ok()
}

/// Appends the value to `json`. `None` if it is not valid BSON.
fn write(value: RawBsonRef<'_>, json: &mut Vec<u8>) -> Option<()> {
    if let Some(text) = text(value) {
        return serde_json::to_writer(json, &text).ok();
    }
    if let Some(number) = integer(value) {
        return serde_json::to_writer(json, &number).ok();
    }

    match value {
        RawBsonRef::Document(document) => {
            json.push(b'{');
            for (index, element) in document.iter().enumerate() {
                let (name, value) = element.ok()?;
                if index > 0 {
                    json.push(b',');
                }
                serde_json::to_writer(&mut *json, name.as_str()).ok()?;
                json.push(b':');
                write(value, json)?;
            }
            json.push(b'}');
        }
        RawBsonRef::Array(array) => {
            json.push(b'[');
            for (index, value) in array.into_iter().enumerate() {
                if index > 0 {
                    json.push(b',');
                }
                write(value.ok()?, json)?;
            }
            json.push(b']');
        }
        RawBsonRef::Double(number) if number.is_finite() => serde_json::to_writer(json, &number).ok()?,
        // JSON has no such numbers, so they become the strings "NaN", "Infinity" and "-Infinity".
        RawBsonRef::Double(number) => json.extend(format!("\"{number}\"").replace("inf", "Infinity").bytes()),
        // A finite decimal ends in a digit and is written as a number. NaN and the infinities become strings.
        RawBsonRef::Decimal128(number) => match number.to_string() {
            digits if digits.ends_with(|c: char| c.is_ascii_digit()) => json.extend(digits.bytes()),
            name => serde_json::to_writer(json, &name).ok()?,
        },
        RawBsonRef::Undefined => json.extend(b"null"),
        other => serde_json::to_writer(json, &Bson::try_from(other).ok()?.into_relaxed_extjson()).ok()?,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use mongodb::bson::{self, Binary, DateTime, Decimal128, RawDocumentBuf, Timestamp, doc, oid::ObjectId};

    #[test]
    fn mongodb_values_become_plain_json() {
        let decimal = |text: &str| text.parse::<Decimal128>().unwrap();
        let document = doc! {
            "id": ObjectId::parse_str("65a1b2c3d4e5f60718293a4b").unwrap(),
            "at": DateTime::from_millis(1_700_000_000_120),
            "never": DateTime::from_millis(253_402_300_799_000),
            "numbers": [1, i64::MAX, 1.5, 1_700_000_000_000.0, 1e300, f64::NAN, f64::NEG_INFINITY],
            "decimals": [decimal("12345678901234567890.10"), decimal("1E+30"), decimal("NaN"), decimal("-Infinity")],
            "uuid": bson::Uuid::from_bytes([17; 16]),
            "bytes": Binary { subtype: BinarySubtype::Generic, bytes: vec![255, 0] },
            "a\"b": { "yes": true, "none": null, "empty": [] },
            "other": Timestamp { time: 1, increment: 2 },
        };
        let expected = concat!(
            r#"{"id":"65a1b2c3d4e5f60718293a4b","at":"2023-11-14T22:13:20.120Z","never":"9999-12-31T23:59:59.000Z","#,
            r#""numbers":[1,9223372036854775807,1.5,1700000000000,1e+300,"NaN","-Infinity"],"#,
            r#""decimals":[12345678901234567890.10,1E+30,"NaN","-Infinity"],"#,
            r#""uuid":"11111111-1111-1111-1111-111111111111","bytes":"/wA=","#,
            r#""a\"b":{"yes":true,"none":null,"empty":[]},"other":{"$timestamp":{"t":1,"i":2}}}"#
        );
        assert_eq!(encode(RawBsonRef::Document(&RawDocumentBuf::try_from(&document).unwrap())).unwrap(), expected);
    }
}
