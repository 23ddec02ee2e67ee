//! Separates the sink tables of a stream from its other keys during deserialization.
//!
//! `#[serde(flatten)]` would buffer the values. That loses the line numbers in errors and the check for unknown keys.

use postbox_sinks::registry::{SinkTable, SinkType};
use serde::de::{DeserializeSeed, Error, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;

pub(super) type SinkTables = BTreeMap<SinkType, SinkTable>;

/// Presents a map to a derived `Deserialize`, but diverts every key that names a sink into `tables`.
pub(super) struct Splitter<'a, A> {
    map: A,
    tables: &'a mut SinkTables,
    fields: &'static [&'static str],
}

impl<'a, A> Splitter<'a, A> {
    pub(super) fn new(map: A, tables: &'a mut SinkTables) -> Splitter<'a, A> {
        Splitter { map, tables, fields: &[] }
    }
}

impl<'de, A: MapAccess<'de>> Deserializer<'de> for Splitter<'_, A> {
    type Error = A::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        visitor.visit_map(Splitter { fields, ..self })
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, A::Error> {
        visitor.visit_map(self)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Splitter<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        while let Some(key) = self.map.next_key_seed(KnownKey { fields: self.fields })? {
            let Some(sink) = SinkType::named(key) else { return seed.deserialize(key.into_deserializer()).map(Some) };
            if let Some(table) = self.map.next_value_seed(sink)?
                && self.tables.insert(sink, table).is_some()
            {
                return Err(A::Error::duplicate_field(key));
            }
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

/// Accepts one of these fields, or a sink's name. Failing while the key is read gives the error the key's position.
struct KnownKey {
    fields: &'static [&'static str],
}

impl<'de> DeserializeSeed<'de> for KnownKey {
    type Value = &'static str;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<&'static str, D::Error> {
        let key = String::deserialize(from)?;
        let known: Vec<&str> = self.fields.iter().copied().chain(SinkType::all().map(SinkType::name)).collect();

        // The same form as serde's `unknown_field`, which only takes a static list.
        let unknown = || D::Error::custom(format!("unknown field `{key}`, expected one of `{}`", known.join("`, `")));
        known.iter().copied().find(|name| *name == key).ok_or_else(unknown)
    }
}
