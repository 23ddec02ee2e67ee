//! Converts an AMQP value to JSON, for received bodies and properties that are neither text nor bytes.

use fe2o3_amqp::types::primitives::Value;

/// Builds the JSON text directly, so that a decimal keeps all its digits instead of passing through `f64`.
pub(super) fn of(value: &Value) -> String {
    let list = |items: &[Value]| format!("[{}]", Vec::from_iter(items.iter().map(of)).join(","));

    match value {
        Value::Uuid(id) => quoted(&uuid::Uuid::from_bytes(*id.as_inner()).to_string()),
        Value::Decimal32(number) => decimal(number.as_inner(), 8, 101),
        Value::Decimal64(number) => decimal(number.as_inner(), 10, 398),
        Value::Decimal128(number) => decimal(number.as_inner(), 14, 6176),
        Value::Float(number) if !number.is_finite() => non_finite(number.0.into()),
        Value::Double(number) if !number.is_finite() => non_finite(number.0),
        Value::List(items) => list(items),
        Value::Array(items) => list(items),
        Value::Map(entries) => format!("{{{}}}", Vec::from_iter(entries.iter().map(member)).join(",")),
        Value::Described(inner) => {
            format!(r#"{{"descriptor":{},"value":{}}}"#, serde_json::json!(inner.descriptor), of(&inner.value))
        }
        scalar => serde_json::to_string(scalar).expect("every other value has a JSON form"),
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// JSON has no such numbers, so they become the strings `NaN`, `Infinity` and `-Infinity`.
fn non_finite(number: f64) -> String {
    quoted(&number.to_string().replace("inf", "Infinity"))
}

/// Formats a map's entry. A key that is not a string becomes a string that contains its JSON.
fn member((key, value): (&Value, &Value)) -> String {
    let key = of(key);
    // Escaping with `\"` and `\\` would double the size of nested keys at each level.
    let name = if key.starts_with('"') {
        key
    } else {
        format!("\"{}\"", key.replace('\\', "\\u005c").replace('"', "\\u0022"))
    };
    format!("{name}:{}", of(value))
}

/// Formats an IEEE 754 decimal with a binary coefficient. The standard defines `exponent_bits` and `bias` for each size.
fn decimal(bytes: &[u8], exponent_bits: usize, bias: i32) -> String {
    let bits = bytes.iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte));
    let low_bits = |value: u128, count: usize| value & ((1 << count) - 1);
    let sign = if bytes[0] >= 0x80 { "-" } else { "" };

    // The usual layout is the sign, the exponent and `width` bits of coefficient. The five bits after the sign mark the
    // exceptions. After `11`, the exponent starts two bits later, and the coefficient has the implied prefix `100`.
    let width = bytes.len() * 8 - 1 - exponent_bits;
    let (exponent, coefficient) = match bytes[0] >> 2 & 0b11111 {
        0b11111 => return quoted("NaN"),
        0b11110 => return quoted(&format!("{sign}Infinity")),
        0b11000.. => (bits >> (width - 2), 1 << width | low_bits(bits, width - 2)), // the leading bits are implied
        _ => (bits >> width, low_bits(bits, width)),
    };

    match low_bits(exponent, exponent_bits) as i32 - bias {
        0 => format!("{sign}{coefficient}"),
        // The widest decimal has 34 digits. More places than that are written with an exponent.
        exponent @ -34..0 => {
            let places = exponent.unsigned_abs() as usize;
            let unit = 10_u128.pow(places as u32);
            format!("{sign}{}.{:0places$}", coefficient / unit, coefficient % unit)
        }
        exponent => format!("{sign}{coefficient}e{exponent}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuids_and_decimals_keep_their_values() {
        let id = Value::Uuid([0x11; 16].into());
        // The decimals are 1999e-2, the largest 32-bit decimal (which has implied leading bits), -1e0 and 5e-2.
        let numbers = vec![
            Value::Decimal32(0x3180_07cf_u32.to_be_bytes().into()),
            Value::Decimal32(0x77f8_967f_u32.to_be_bytes().into()),
            Value::Decimal64(0xb1c0_0000_0000_0001_u64.to_be_bytes().into()),
            Value::Decimal128((0x303c_u128 << 112 | 5).to_be_bytes().into()),
            Value::Double(f64::NAN.into()),
        ];
        let map = Value::Map([(Value::Int(1), id.clone()), (id, Value::List(numbers))].into_iter().collect());

        let id = "11111111-1111-1111-1111-111111111111";
        assert_eq!(of(&map), format!(r#"{{"1":"{id}","{id}":[19.99,9999999e90,-1,0.05,"NaN"]}}"#));
    }
}
