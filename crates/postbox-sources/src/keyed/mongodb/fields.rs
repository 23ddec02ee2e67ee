//! Finds an event's fields in a document, by their configured or usual names. The usual names are those that postbox
//! recognizes without configuration. `shared::field_names` lists them for each field, and a name's rank is its place in
//! that list.

use super::json;
use crate::config::mongodb::MongodbOptions;
use crate::shared::field_names as names;
use mongodb::bson::spec::BinarySubtype;
use mongodb::bson::{RawBsonRef, RawDocument};
use std::collections::HashMap;
use uuid::Uuid;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Field {
    EventId,
    AggregateType,
    AggregateId,
    AggregateSeq,
    EventType,
    SchemaVersion,
    Payload,
    ContentType,
    Headers,
    Destination,
    CreatedAt,
    AvailableAt,
}

/// Each field's configuration key and usual names, in the order of [`Field`].
const FIELDS: [(&str, &[&str]); 12] = [
    ("event_id", names::EVENT_ID),
    ("aggregate_type", names::AGGREGATE_TYPE),
    ("aggregate_id", names::AGGREGATE_ID),
    ("aggregate_seq", names::AGGREGATE_SEQ),
    ("event_type", names::EVENT_TYPE),
    ("schema_version", names::SCHEMA_VERSION),
    ("payload", names::PAYLOAD),
    ("content_type", names::CONTENT_TYPE),
    ("headers", names::HEADERS),
    ("destination", names::DESTINATION),
    ("created_at", names::CREATED_AT),
    ("available_at", names::AVAILABLE_AT),
];

/// These fields decide an event's order, handler, destination or time. If a document has different values under two
/// usual names of such a field, `find` reports the second name as a rival, which makes the event unreadable.
const DECISIVE: [Field; 6] = [
    Field::AggregateType,
    Field::AggregateId,
    Field::AggregateSeq,
    Field::EventType,
    Field::Destination,
    Field::AvailableAt,
];

impl Field {
    pub(super) fn key(self) -> &'static str {
        FIELDS[self as usize].0
    }
}

/// The names under which the documents of a collection may have each field.
pub(super) struct Fields {
    pub(super) collection: String,
    /// Paths with dots. An empty one means that no document has the field.
    configured: [Option<String>; FIELDS.len()],
    /// By normalized name: the field's number, and the name's rank among the field's names.
    usual: HashMap<&'static str, (usize, usize)>,
}

/// The fields of one document.
#[derive(Default)]
pub(super) struct Found<'a> {
    /// The document's `_id`.
    pub(super) id: Option<RawBsonRef<'a>>,
    /// Each field's name in the document, and its value.
    values: [Option<(&'a str, RawBsonRef<'a>)>; FIELDS.len()],
    /// The first name that no field uses. Libraries add names such as `__v`, `_class` and `updatedAt`, which do not count.
    pub(super) unused: Option<&'a str>,
    /// A field that may be the payload, although another one was found by its usual name.
    pub(super) rival_payload: Option<&'a str>,
    /// A field that has two usual names with different values, and the name that was not taken.
    pub(super) rival: Option<(Field, &'a str)>,
    /// The document is not valid BSON.
    pub(super) is_damaged: bool,
}

impl<'a> Found<'a> {
    /// The field's name in the document and its value. Unlike `get`, it also returns a null.
    pub(super) fn entry(&self, field: Field) -> Option<(&'a str, RawBsonRef<'a>)> {
        self.values[field as usize]
    }

    pub(super) fn get(&self, field: Field) -> Option<RawBsonRef<'a>> {
        self.entry(field).map(|(_, value)| value).filter(|value| !matches!(value, RawBsonRef::Null))
    }

    /// Pairs of a configuration key and a name in the document.
    pub(super) fn mapping(&self) -> impl Iterator<Item = (&'static str, &'a str)> {
        FIELDS.iter().zip(self.values).filter_map(|((key, _), entry)| Some((*key, entry?.0)))
    }
}

impl Fields {
    pub(super) fn new(options: &MongodbOptions) -> Fields {
        let options = options.clone();
        let configured = [
            options.event_id,
            options.aggregate_type,
            options.aggregate_id,
            options.aggregate_seq,
            options.event_type,
            options.schema_version,
            options.payload,
            options.content_type,
            options.headers,
            options.destination,
            options.created_at,
            options.available_at,
        ];

        let mut usual = HashMap::new();
        for (field, (key, names)) in FIELDS.iter().enumerate() {
            let own = names::normalize(key);
            // postbox's own name still counts beside a configured one, because the libraries write it.
            let counts = |name: &str| configured[field].as_ref().is_none_or(|path| !path.is_empty() && name == own);
            let ranked = names.iter().enumerate().filter(|(_, name)| counts(name));
            usual.extend(ranked.map(|(rank, name)| (*name, (field, rank))));
        }

        Fields { collection: options.collection, configured, usual }
    }

    /// Whether the field is configured as `""`, which means that no document has it.
    pub(super) fn is_switched_off(&self, field: Field) -> bool {
        self.configured[field as usize].as_deref() == Some("")
    }

    /// Whether the field is the event id by the configuration, or by postbox's own format.
    pub(super) fn is_declared_id(&self, name: &str, value: RawBsonRef<'_>) -> bool {
        let is_uuid = || json::text(value).is_some_and(|text| Uuid::try_parse(&text).is_ok_and(|id| !id.is_nil()));
        self.configured_id() == Some(name) || (name == "event_id" && is_uuid())
    }

    pub(super) fn configured_id(&self) -> Option<&str> {
        self.configured[Field::EventId as usize].as_deref()
    }

    /// Finds the fields by their usual names, of which the lowest rank wins, and then by their configured paths.
    ///
    /// `id_fields` lists the usual names that may be the event id, because they have a unique index (see `ids`).
    /// `None`, as for a stream of an earlier release, accepts every usual name and reports no `rival`.
    pub(super) fn find<'a>(&'a self, document: &'a RawDocument, id_fields: Option<&[String]>) -> Found<'a> {
        let mut found = Found::default();
        let mut ranks = [usize::MAX; FIELDS.len()];
        let mut rivals = [None; FIELDS.len()];

        for element in document {
            let Ok((name, value)) = element else { return Found { is_damaged: true, ..found } };
            let name = name.as_str();
            if name == "_id" {
                found.id = Some(value);
            } else if let Some(&(field, rank)) = self.usual.get(&*names::normalize(name)) {
                let lacks_index = || id_fields.is_some_and(|unique| unique.iter().all(|known| known != name));
                if field == Field::EventId as usize && lacks_index() && !self.is_declared_id(name, value) {
                    continue;
                }

                if let Some((earlier, _)) = found.values[field].filter(|(_, earlier)| *earlier != value) {
                    rivals[field] = Some(if rank < ranks[field] { earlier } else { name });
                }
                if rank < ranks[field] {
                    ranks[field] = rank;
                    found.values[field] = Some((name, value));
                }
            } else if self.is_free(name) {
                found.unused = found.unused.or(Some(name));
            }
        }

        self.find_configured(document, &mut found);

        // postbox's own name has the rank 0, and settles the question.
        if id_fields.is_some() {
            let mut guessed = DECISIVE.into_iter().filter(|field| ranks[*field as usize] > 0);
            found.rival = guessed.find_map(|field| Some((field, rivals[field as usize]?)));
        }
        found.rival_payload = self.rival_payload(document, &found);
        found
    }

    /// Follows each configured path. A value that is there replaces the one that was found by a usual name.
    fn find_configured<'a>(&'a self, document: &'a RawDocument, found: &mut Found<'a>) {
        let child = |parent: RawBsonRef<'a>, name: &str| parent.as_document()?.get(name).ok()?;

        for (field, path) in self.configured.iter().enumerate() {
            let Some(path) = path.as_deref().filter(|path| !path.is_empty()) else { continue };
            if let Some(value) = path.split('.').try_fold(RawBsonRef::Document(document), child) {
                found.values[field] = Some((path, value));
            }
        }
    }

    /// Another field that could be the payload, when the payload was only guessed from a usual name. A second usual
    /// name is a rival if it holds data. An unknown field is a rival if it holds data and the guessed field does not.
    /// If the guessed field is named `event` and holds no data, both kinds are rivals whatever they hold.
    fn rival_payload<'a>(&self, document: &'a RawDocument, found: &Found<'a>) -> Option<&'a str> {
        let (guess, value) = found.entry(Field::Payload)?;
        if self.configured[Field::Payload as usize].is_some() || guess.eq_ignore_ascii_case("payload") {
            return None;
        }

        let is_rival = |&(name, other): &(&str, RawBsonRef<'_>)| {
            if name == guess || matches!(other, RawBsonRef::Null) || !self.is_free(name) {
                return false;
            }

            let is_doubtful = || !holds_data(value) && (holds_data(other) || guess.eq_ignore_ascii_case("event"));
            match self.usual.get(&*names::normalize(name)) {
                Some((field, _)) => *field == Field::Payload as usize && (holds_data(other) || is_doubtful()),
                None => is_doubtful(),
            }
        };

        let mut entries = document.into_iter().flatten().map(|(name, value)| (name.as_str(), value));
        entries.find(is_rival).map(|(name, _)| name)
    }

    /// Whether neither a library nor the configuration explains the name.
    fn is_free(&self, name: &str) -> bool {
        !name.starts_with('_') && name != "updatedAt" && !self.configured.iter().flatten().any(|path| path == name)
    }
}

/// Whether the value looks like a payload rather than a name or a note.
fn holds_data(value: RawBsonRef<'_>) -> bool {
    match value {
        RawBsonRef::Document(_) | RawBsonRef::Array(_) => true,
        RawBsonRef::Binary(binary) => binary.subtype == BinarySubtype::Generic,
        RawBsonRef::String(text) => text.trim_start().starts_with(['{', '[']),
        _ => false,
    }
}
