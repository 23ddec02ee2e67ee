//! Finds an event's schema for `encoder`, and checks and registers a stream's schemas for the commands.
//!
//! An *entry* is an item of the option `schemas`, and gives one event type and version its schema. A *subject* is the
//! name under which the registry keeps the versions of a schema. By default, the subject is derived from the topic.
//!
//! The error `held` delays the event while other aggregates continue. `unavailable` pauses all sending.

use super::Topics;
use super::client::{Client, Definition, Fault};
use super::codec::Codec;
use super::options::{ANY_TYPE, Entry, MessageIndexes, RegistryOptions, Strategy};
use crate::connector::Diagnosis;
use crate::outcome::{held, unavailable};
use postbox_engine::SendError;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use tokio::sync::OnceCell;

pub(super) struct Catalog {
    client: Client,
    strategy: Strategy,
    /// How to count the index that names a nested Protobuf message on the wire. Confluent's clients disagree about it.
    counting: Option<MessageIndexes>,
    loaded: Vec<LoadedEntry>,
    /// The positions in `loaded`.
    by_type: HashMap<String, Vec<usize>>,
}

struct LoadedEntry {
    entry: Entry,
    /// `None` if the entry names a `version` in the registry instead. A valid entry has exactly one of the two.
    file: Option<Definition>,
    /// The compiled file. One with references can be compiled only with the registry's help.
    codec: OnceCell<Arc<Codec>>,
}

/// A schema that is ready for encoding.
pub(super) struct Resolved {
    pub(super) subject: String,
    pub(super) id: u32,
    pub(super) codec: Arc<Codec>,
    /// Whether the whole payload is sent as one Avro string.
    pub(super) as_text: bool,
}

impl LoadedEntry {
    fn read(entry: &Entry, counting: Option<MessageIndexes>) -> Result<LoadedEntry, String> {
        let mut loaded = LoadedEntry { entry: entry.clone(), file: None, codec: OnceCell::new() };
        let Some(path) = &entry.file else { return Ok(loaded) };

        let schema = postbox_input::text::read(path).map_err(|error| {
            format!(
                "cannot read the schema {}: {error}; hint: a relative path starts at the working directory",
                path.display()
            )
        })?;
        let definition = Definition { schema, format: entry.file_format(), references: Some(entry.references.clone()) };

        if entry.references.is_empty() {
            let codec = Codec::compile(&definition, &[], entry.record.as_deref(), counting);
            let invalid = |problem| format!("{} is not a valid schema: {problem}", path.display());
            loaded.codec = OnceCell::from(Arc::new(codec.map_err(invalid)?));
        }
        Ok(LoadedEntry { file: Some(definition), ..loaded })
    }

    /// Such as "order.placed version 2".
    fn name(&self) -> String {
        format!("{} version {}", self.entry.event_type, self.entry.schema_version())
    }

    fn send_error(&self, subject: &str, fault: Fault) -> SendError {
        let name = self.name();
        match (fault, self.entry.version) {
            (Fault::Unavailable(error), _) => unavailable(error),
            // The credentials are valid, but not for this subject, so other event types may still work.
            (Fault::Forbidden(error), _) => held(error),
            (Fault::Missing, None) => held(format!(
                "the schema of {name} is not registered under the subject {subject}; hint: run `postbox schema register`"
            )),
            (Fault::Missing, Some(version)) => held(format!(
                "the subject {subject} has no version {version}, which {name} needs; hint: register it, or correct the entry"
            )),
            (Fault::Refused(problem), _) => held(format!(
                "the schema of {name} cannot be used: {problem}; hint: correct the schema or its entry in `schemas`"
            )),
        }
    }
}

impl Catalog {
    pub(super) fn new(options: &RegistryOptions) -> Result<Catalog, String> {
        let mut by_type = HashMap::<_, Vec<_>>::new();
        for (position, entry) in options.schemas.iter().enumerate() {
            by_type.entry(entry.event_type.clone()).or_default().push(position);
        }

        let counting = options.message_indexes;
        let loaded =
            options.schemas.iter().map(|entry| LoadedEntry::read(entry, counting)).collect::<Result<_, _>>()?;
        Ok(Catalog { client: Client::new(options)?, strategy: options.subjects, counting, loaded, by_type })
    }

    /// The position of an event's entry. The entries for `*` apply only to a type that has no entry of its own in any
    /// version.
    pub(super) fn find(&self, event_type: &str, schema_version: i32) -> Option<usize> {
        let positions = self.by_type.get(event_type).or_else(|| self.by_type.get(ANY_TYPE))?;
        positions.iter().copied().find(|position| self.loaded[*position].entry.schema_version() == schema_version)
    }

    pub(super) fn depends_on_topic(&self, position: usize) -> bool {
        self.strategy != Strategy::Record && self.loaded[position].entry.subject.is_none()
    }

    pub(super) async fn resolve(&self, position: usize, topic: &str) -> Result<Resolved, SendError> {
        let loaded = &self.loaded[position];
        let subject = self.subject(loaded, topic).await.map_err(|fault| loaded.send_error("", fault))?;

        let found = async {
            let (id, codec) = match &loaded.file {
                Some(file) => {
                    let id = self.client.look_up(&subject, file).await?;
                    (id, self.compiled(loaded, file).await?)
                }
                None => {
                    let registered = self.client.version(&subject, loaded.entry.version.unwrap_or(1).into()).await?;
                    (registered.id, self.compile(loaded, &registered.definition).await?)
                }
            };
            if loaded.entry.as_text && !codec.is_text() {
                return Err(Fault::Refused("`as_text` needs an Avro schema that is a string".into()));
            }
            Ok((id, codec))
        };

        let (id, codec) = found.await.map_err(|fault| loaded.send_error(&subject, fault))?;
        Ok(Resolved { subject, id, codec, as_text: loaded.entry.as_text })
    }

    async fn compile(&self, loaded: &LoadedEntry, definition: &Definition) -> Result<Arc<Codec>, Fault> {
        let imports = self.client.imports(definition).await?;
        Codec::compile(definition, &imports, loaded.entry.record.as_deref(), self.counting)
            .map(Arc::new)
            .map_err(Fault::Refused)
    }

    /// Like `compile`, but caches the result, because an entry's file is the same under every subject.
    async fn compiled(&self, loaded: &LoadedEntry, file: &Definition) -> Result<Arc<Codec>, Fault> {
        loaded.codec.get_or_try_init(|| self.compile(loaded, file)).await.cloned()
    }

    /// The entry's explicit subject, or else the one of Confluent's naming strategy: `TOPIC-value`, `RECORD` or
    /// `TOPIC-RECORD`.
    async fn subject(&self, loaded: &LoadedEntry, topic: &str) -> Result<String, Fault> {
        let own_name = match (&loaded.entry.subject, &loaded.file) {
            (Some(subject), _) => return Ok(subject.clone()),
            _ if self.strategy == Strategy::Topic => return Ok(format!("{topic}-value")),
            (None, Some(file)) => self.compiled(loaded, file).await?.record().map(String::from),
            (None, None) => None,
        };

        let nameless =
            || Fault::Refused("it has no name or title for its subject, and the entry has no `record`".into());
        let record = own_name.or(loaded.entry.record.clone()).ok_or_else(nameless)?;
        Ok(if self.strategy == Strategy::Record { record } else { format!("{topic}-{record}") })
    }

    /// The topics that give an entry its subjects. Empty if none is known.
    fn topics_of<'a>(&self, position: usize, topics: &'a Topics) -> BTreeSet<&'a str> {
        if !self.depends_on_topic(position) {
            // The subject ignores the topic, so one placeholder is enough.
            return BTreeSet::from([""]);
        }

        let own = &self.loaded[position].entry.event_type;
        let applies =
            |event_type: &String| event_type == own || (own == ANY_TYPE && !self.by_type.contains_key(event_type));
        topics.iter().filter(|(event_type, _)| applies(event_type)).map(|(_, topic)| &**topic).collect()
    }

    pub(super) async fn diagnose(&self, topics: &Topics) -> Vec<Diagnosis> {
        if let Err(error) = self.client.check().await {
            return vec![Diagnosis::failed(error)];
        }

        let mut results = vec![Diagnosis::connection(Ok(()))];
        for (position, loaded) in self.loaded.iter().enumerate() {
            let name = loaded.name();
            let topics = self.topics_of(position, topics);
            if topics.is_empty() {
                results.push(Diagnosis::warning(format!(
                    "the schema of {name} is not checked until an event shows its topic; hint: publish one, and \
                     run `postbox check` again"
                )));
            }

            for topic in topics {
                let diagnosis = match self.resolve(position, topic).await {
                    Ok(found) => Diagnosis::passed(format!(
                        "{name} has the schema {} of the subject {}",
                        found.id, found.subject
                    )),
                    Err(error) => Diagnosis::failed(error),
                };
                results.push(diagnosis);
            }
        }
        results
    }

    /// Registers in the order of the entries, which is the order of their versions in a shared subject.
    pub(super) async fn register(&self, topics: &Topics, event_type: Option<&str>, is_dry_run: bool) -> Vec<Diagnosis> {
        let mut results = Vec::new();
        for (position, loaded) in self.loaded.iter().enumerate() {
            let Some(file) = &loaded.file else { continue };
            let is_selected = event_type.is_none_or(|only| only == loaded.entry.event_type);
            if !is_selected {
                continue;
            }

            let name = loaded.name();
            let topics = self.topics_of(position, topics);
            if topics.is_empty() {
                results.push(Diagnosis::failed(format!(
                    "{name}: its subject depends on a topic that no event has shown yet; hint: name it with --topic"
                )));
            }

            for topic in topics {
                results.push(match self.register_file(loaded, file, topic, is_dry_run).await {
                    Ok(outcome) => Diagnosis::passed(format!("{name}: {outcome}")),
// The registry cannot be used at all, so the remaining entries would fail in the same way.
                    Err(Fault::Unavailable(error)) => return [results, vec![Diagnosis::failed(error)]].concat(),
                    Err(Fault::Forbidden(error)) => Diagnosis::failed(error),
                    Err(Fault::Refused(problem)) => Diagnosis::failed(format!(
                        "{name}: not registered: {problem}; hint: make the schema compatible with its subject; if event \
                         types share a topic, set subjects = \"topic-record\""
                    )),
                    Err(Fault::Missing) => Diagnosis::failed(format!("{name}: the registry lacks one of its references")),
                });
            }
        }
        results
    }

    async fn register_file(
        &self,
        loaded: &LoadedEntry,
        file: &Definition,
        topic: &str,
        is_dry_run: bool,
    ) -> Result<String, Fault> {
        // Compiling first keeps a schema that the relay cannot use out of the registry.
        self.compiled(loaded, file).await?;
        let subject = self.subject(loaded, topic).await?;

        Ok(match self.client.look_up(&subject, file).await {
            Ok(id) => format!("the subject {subject} already has it, as schema {id}"),
            Err(Fault::Missing) if is_dry_run => format!("would be registered under the subject {subject}"),
            Err(Fault::Missing) => {
                let id = self.client.register(&subject, file).await?;
                format!("registered as schema {id} under the subject {subject}")
            }
            Err(fault) => return Err(fault),
        })
    }
}
