//! Functions for `#[serde(deserialize_with)]`. Each accepts the ways in which people write one kind of value.

use crate::units;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::time::Duration;

/// A value with or without quotes.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a number")]
enum Scalar {
    Text(String),
    Integer(i64),
    Float(f64),
    Flag(bool),
}

impl From<Scalar> for String {
    fn from(scalar: Scalar) -> String {
        match scalar {
            Scalar::Text(text) => text,
            Scalar::Integer(number) => number.to_string(),
            Scalar::Float(number) => number.to_string(),
            Scalar::Flag(flag) => flag.to_string(),
        }
    }
}

/// See [`units::duration`].
///
/// # Errors
/// The value is not a duration.
pub fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    units::duration(&String::from(Scalar::deserialize(from)?)).map_err(D::Error::custom)
}

/// See [`units::size`].
///
/// # Errors
/// The value is not a size.
pub fn size<'de, D: Deserializer<'de>>(from: D) -> Result<usize, D::Error> {
    units::size(&String::from(Scalar::deserialize(from)?)).map_err(D::Error::custom)
}

/// Reads a comma-separated string, or joins a list of strings with commas.
///
/// # Errors
/// The value is neither.
pub fn comma_separated<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings")]
    enum Items {
        Joined(String),
        List(Vec<String>),
    }

    Ok(match Items::deserialize(from)? {
        Items::Joined(text) => text,
        Items::List(items) => items.join(","),
    })
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string, a number, true or false")]
enum Property {
    Value(Scalar),
    Group(BTreeMap<String, Property>),
}

/// Reads a table of properties with dotted names. TOML reads an unquoted `linger.ms` as a nested table, whose names are
/// joined again. Numbers and booleans become their text.
///
/// # Errors
/// A value is a list, or a property is set twice.
pub fn properties<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, String>, D::Error> {
    let mut pending = Vec::from_iter(BTreeMap::<String, Property>::deserialize(from)?);
    let mut flat = BTreeMap::new();

    while let Some((name, property)) = pending.pop() {
        match property {
            Property::Group(group) => pending.extend(group.into_iter().map(|(key, p)| (format!("{name}.{key}"), p))),
            Property::Value(_) if flat.contains_key(&name) => {
                return Err(D::Error::custom(format!("{name} is set twice; hint: keep one of the values")));
            }
            Property::Value(value) => {
                flat.insert(name, value.into());
            }
        }
    }
    Ok(flat)
}
