//! The options of a Debezium connector that `postbox import` has yet to translate, and the problems found so far.
//!
//! Taking an option removes it, so that no option can be overlooked. Taking also resolves its placeholders, such as
//! `${env:NAME}`. After a problem, the import continues with an empty value, so that `finish` can report all problems
//! at once.

use super::placeholders::Placeholders;
use serde_json::Value;
use std::collections::BTreeMap;

/// The ends of the names that options had in Debezium 1, and what they are now.
const OLD_NAMES: [(&str, &str); 4] = [
    (".whitelist", ".include.list"),
    (".blacklist", ".exclude.list"),
    (".table.field.event.payload.id", ".table.field.event.key"),
    (".debezium.op.invalid.behavior", ".table.op.invalid.behavior"),
];

pub(super) type Options = BTreeMap<String, String>;

/// Whose configuration an option belongs to.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Owner {
    Connector,
    /// The Kafka Connect process that runs the connector. It is unrelated to postbox's workers.
    Worker,
}

pub(super) struct Import<'a> {
    connector: Options,
    worker: Options,
    environment: &'a BTreeMap<String, String>,
    problems: Vec<String>,
    /// The options whose placeholders could not be resolved. No further problem is reported for their values.
    unresolved: Vec<String>,
}

impl<'a> Import<'a> {
    /// The file with `connector.class` is the connector's. All others are the worker's, and later files override.
    pub(super) fn new(
        files: Vec<(String, Options)>,
        environment: &'a BTreeMap<String, String>,
    ) -> Result<Import<'a>, String> {
        let (connectors, workers): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|(_, options)| options.contains_key("connector.class"));

        let names: Vec<String> = connectors.iter().map(|(name, _)| name.clone()).collect();
        let [(_, connector)] = <[_; 1]>::try_from(connectors).map_err(|_| match names.len() {
            0 => "no file has `connector.class`; hint: also pass the connector's configuration, as JSON, \
                  properties or a KafkaConnector"
                .to_owned(),
            _ => format!("{} each describe a connector; hint: import one connector at a time", names.join(" and ")),
        })?;

        let worker = workers.into_iter().flat_map(|(_, options)| options).collect();
        let connector = rename_old_options(connector);
        Ok(Import { connector, worker, environment, problems: Vec::new(), unresolved: Vec::new() })
    }

    pub(super) fn options(&mut self, owner: Owner) -> &mut Options {
        match owner {
            Owner::Connector => &mut self.connector,
            Owner::Worker => &mut self.worker,
        }
    }

    /// Takes an option of the connector. See [`Import::take_from`].
    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.take_from(Owner::Connector, name)
    }

    /// Takes an option and resolves its placeholders. An empty value counts as unset.
    pub(super) fn take_from(&mut self, owner: Owner, name: &str) -> Option<String> {
        let value = self.options(owner).remove(name).filter(|value| !value.is_empty())?;
        Some(self.resolve(name, &value))
    }

    /// Takes an option of the connector that has no default.
    pub(super) fn require(&mut self, name: &str) -> String {
        self.take(name).unwrap_or_else(|| {
            self.problem(format!("`{name}` is missing; hint: pass the connector's complete configuration"));
            String::new()
        })
    }

    /// Takes an option that is `true` or `false`.
    pub(super) fn flag(&mut self, owner: Owner, name: &str) -> Option<bool> {
        let value = self.take_from(owner, name)?;
        let flag = value.to_ascii_lowercase().parse().ok();
        if flag.is_none() {
            self.refuse(name, &value, "use true or false");
        }
        flag
    }

    /// Refuses a value, which must not be a secret.
    pub(super) fn refuse(&mut self, name: &str, value: &str, hint: &str) {
        if !self.unresolved.iter().any(|unresolved| unresolved == name) {
            self.problem(format!("`{name}` = {value:?} is not supported; hint: {hint}"));
        }
    }

    pub(super) fn problem(&mut self, problem: String) {
        self.problems.push(problem);
    }

    pub(super) fn finish(self) -> Result<(), Vec<String>> {
        if self.problems.is_empty() { Ok(()) } else { Err(self.problems) }
    }

    /// Replaces each placeholder in the value of the option `name`.
    pub(super) fn resolve(&mut self, name: &str, value: &str) -> String {
        // In the topic template, `${name}` can be a capture group of a regular expression, which must stay unresolved.
        let has_groups = name.ends_with(".route.topic.replacement");
        Placeholders { environment: self.environment, has_groups }.resolve(value).unwrap_or_else(|problem| {
            self.problem(format!(
                "cannot resolve the placeholder in `{name}`: {problem}; \
                 hint: run the import where the worker runs, or write the value into a copy of the file"
            ));
            self.unresolved.push(name.into());
            String::new()
        })
    }
}

/// The members of a JSON object as options. Errors never quote a value.
pub(super) fn from_json(members: &serde_json::Map<String, Value>) -> Result<Options, String> {
    let option = |(name, value): (&String, &Value)| match value {
        Value::Null => None,
        Value::String(text) => Some(Ok((name.clone(), text.trim().to_owned()))),
        Value::Bool(_) | Value::Number(_) => Some(Ok((name.clone(), value.to_string()))),
        Value::Array(_) | Value::Object(_) => Some(Err(format!("the value of {name:?} is not a string"))),
    };
    members.iter().filter_map(option).collect()
}

/// Gives options their current names. If an option is set under both names, the value under the current name wins.
fn rename_old_options(connector: Options) -> Options {
    let current =
        |name: &str| OLD_NAMES.iter().find_map(|(old, new)| Some(format!("{}{new}", name.strip_suffix(old)?)));

    let (old, new): (Vec<_>, Vec<_>) = connector.into_iter().partition(|(name, _)| current(name).is_some());
    old.into_iter().filter_map(|(name, value)| Some((current(&name)?, value))).chain(new).collect()
}
