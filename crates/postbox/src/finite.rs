//! Refuses NaN and infinity during serialization. JSON has no such numbers, and serde_json would write them as `null`.

use serde::ser::{self, Serialize, Serializer};

/// Wraps a value, and in turn the serializer and each nested value, so that every float passes through it.
pub(crate) struct Finite<T>(pub(crate) T);

impl<T: Serialize> Serialize for Finite<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Finite(serializer))
    }
}

fn check<E: ser::Error>(number: f64) -> Result<(), E> {
    if number.is_finite() {
        return Ok(());
    }
    Err(E::custom("JSON has no NaN or infinity; hint: publish `None` or a string"))
}

/// Forwards methods that take no nested value.
macro_rules! forward {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($name),*)
        }
    )*};
}

/// Forwards methods that begin a compound value, and wraps the serializer of its parts.
macro_rules! forward_compound {
    ($($method:ident($($name:ident: $type:ty),*) -> $parts:ident;)*) => {$(
        type $parts = Finite<S::$parts>;

        fn $method(self, $($name: $type),*) -> Result<Self::$parts, S::Error> {
            self.0.$method($($name),*).map(Finite)
        }
    )*};
}

impl<S: Serializer> Serializer for Finite<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_f32(self, number: f32) -> Result<S::Ok, S::Error> {
        check(number.into())?;
        self.0.serialize_f32(number)
    }

    fn serialize_f64(self, number: f64) -> Result<S::Ok, S::Error> {
        check(number)?;
        self.0.serialize_f64(number)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.serialize_some(&Finite(value))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &'static str, value: &T) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_struct(name, &Finite(value))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_variant(name, index, variant, &Finite(value))
    }

    forward! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_i128(value: i128);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_u128(value: u128);
        serialize_char(value: char);
        serialize_str(value: &str);
        serialize_bytes(value: &[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(name: &'static str);
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str);
    }

    forward_compound! {
        serialize_seq(length: Option<usize>) -> SerializeSeq;
        serialize_tuple(length: usize) -> SerializeTuple;
        serialize_map(length: Option<usize>) -> SerializeMap;
        serialize_struct(name: &'static str, length: usize) -> SerializeStruct;
        serialize_tuple_struct(name: &'static str, length: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, length: usize) -> SerializeTupleVariant;
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, length: usize) -> SerializeStructVariant;
    }
}

/// Implements the serializer of a compound value's parts, and wraps each part.
macro_rules! wrap_parts {
    ($parts:ident: $($method:ident($($key:ident)?)),*) => {
        impl<S: ser::$parts> ser::$parts for Finite<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($key: &'static str,)? value: &T) -> Result<(), S::Error> {
                self.0.$method($($key,)? &Finite(value))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    };
}

wrap_parts!(SerializeSeq: serialize_element());
wrap_parts!(SerializeTuple: serialize_element());
wrap_parts!(SerializeMap: serialize_key(), serialize_value());
wrap_parts!(SerializeStruct: serialize_field(key));
wrap_parts!(SerializeTupleStruct: serialize_field());
wrap_parts!(SerializeTupleVariant: serialize_field());
wrap_parts!(SerializeStructVariant: serialize_field(key));

#[cfg(test)]
mod tests {
    use crate::Event;
    use serde::Serialize;
    use serde_json::value::RawValue;
    use std::collections::BTreeMap;

    #[derive(Serialize)]
    struct Newtype(f64);

    #[derive(Serialize)]
    struct Pair(u128, f64);

    #[derive(Serialize)]
    struct Record {
        raw: Box<RawValue>,
        absent: Option<f64>,
        number: f32,
    }

    #[derive(Serialize)]
    enum Shape {
        Optional(Option<f64>),
        Newtype(Newtype),
        Pair(Pair),
        Record(Record),
        List(Vec<(char, f64)>),
        Map(BTreeMap<u8, f64>),
        Tuple(bool, f64),
        Fields { number: f64 },
    }

    fn shapes(number: f32) -> [Shape; 8] {
        // Raw JSON must pass through unchanged, even with a number that would overflow an `f64`.
        let raw = RawValue::from_string("[1e400, null]".into()).unwrap();
        let record = Record { raw, absent: None, number };
        let number = f64::from(number);

        [
            Shape::Optional(Some(number)),
            Shape::Newtype(Newtype(number)),
            Shape::Pair(Pair(u128::MAX, number)),
            Shape::Record(record),
            Shape::List(vec![('é', number)]),
            Shape::Map(BTreeMap::from([(1, number)])),
            Shape::Tuple(true, number),
            Shape::Fields { number },
        ]
    }

    #[test]
    fn a_finite_payload_is_written_as_by_serde_json() {
        let event = Event::new("order", "1", "order.placed");

        for shape in shapes(0.1) {
            let text = serde_json::to_string(&shape).unwrap();
            assert_eq!(event.clone().json(&shape).unwrap().payload, Some(text));
        }
    }

    #[test]
    fn nan_and_infinity_are_refused_at_any_depth() {
        for shape in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY].into_iter().flat_map(shapes) {
            let error = Event::new("order", "1", "order.placed").json(&shape).unwrap_err();
            assert!(format!("{error:?}").contains("JSON has no NaN"), "{error:?}");
        }
    }
}
