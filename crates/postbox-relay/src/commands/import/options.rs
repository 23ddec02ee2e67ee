//! The options that are still to be translated, and the problems found so far.
//!
//! Taking an option removes it, so that no option can be overlooked. Taking also resolves the placeholders of Kafka
//! Connect's configuration providers.

use std::collections::BTreeMap;
use std::path::Path;

pub(super) type Options = BTreeMap<String, String>;

/// Whose configuration an option belongs to.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Owner {
    Connector,
    Worker,
}

pub(super) struct Import<'a> {
    connector: Options,
    worker: Options,
    environment: &'a BTreeMap<String, String>,
    problems: Vec<String>,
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
            0 => "no file has `connector.class`; hint: also pass the connector's configuration, as JSON or properties"
                .to_owned(),
            _ => format!("{} each describe a connector; hint: import one connector at a time", names.join(" and ")),
        })?;
        let worker = workers.into_iter().flat_map(|(_, options)| options).collect();
        Ok(Import { connector, worker, environment, problems: Vec::new() })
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
        self.problem(format!("`{name}` = {value:?} is not supported; hint: {hint}"));
    }

    pub(super) fn problem(&mut self, problem: String) {
        self.problems.push(problem);
    }

    pub(super) fn finish(self) -> Result<(), Vec<String>> {
        if self.problems.is_empty() { Ok(()) } else { Err(self.problems) }
    }

    /// Replaces each `${provider:..}` in the value of the option `name`. `${group}` in a topic is not a placeholder.
    pub(super) fn resolve(&mut self, name: &str, value: &str) -> String {
        let (mut resolved, mut rest) = (String::new(), value);
        while let Some((before, (inner, after))) =
            rest.split_once("${").and_then(|(a, b)| Some((a, b.split_once('}')?)))
        {
            resolved.push_str(before);
            match inner.split_once(':').map(|(provider, argument)| self.look_up(provider, argument)) {
                Some(Ok(text)) => resolved.push_str(&text),
                Some(Err(problem)) => self.problem(format!(
                    "cannot resolve the placeholder in `{name}`: {problem}; \
                     hint: run the import where the worker runs, or write the value into a copy of the file"
                )),
                None => resolved.push_str(&format!("${{{inner}}}")),
            }
            rest = after;
        }
        resolved + rest
    }

    fn look_up(&self, provider: &str, argument: &str) -> Result<String, String> {
        match (provider, argument.rsplit_once(':')) {
            ("env", _) => {
                let value = self.environment.get(argument).cloned();
                value.ok_or_else(|| format!("the environment variable {argument} is not set"))
            }
            ("file", Some((path, name))) => {
                let bytes = std::fs::read(Path::new(path)).map_err(|error| format!("cannot read {path}: {error}"))?;
                let value = super::file::parse(&bytes).ok().and_then(|mut options| options.remove(name));
                value.ok_or_else(|| format!("{path} has no property {name}"))
            }
            _ => Err("only ${env:NAME} and ${file:PATH:NAME} are supported".into()),
        }
    }
}
