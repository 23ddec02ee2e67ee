//! Resolves the placeholders of Kafka Connect's configuration providers, and those that a shell, `envsubst` or Quarkus
//! would have replaced.

use std::collections::BTreeMap;

pub(super) struct Placeholders<'a> {
    pub(super) environment: &'a BTreeMap<String, String>,
    /// The value is a topic template, in which `${group}` refers to a capture group of a regular expression.
    pub(super) has_groups: bool,
}

impl Placeholders<'_> {
    /// Errors name the variable, and never quote a value.
    pub(super) fn resolve(&self, value: &str) -> Result<String, String> {
        if value.contains("{{") {
            return Err("it is part of a template that was not rendered".into());
        }

        let mut resolved = String::new();
        let mut rest = value;
        while let Some((before, tail)) = rest.split_once('$') {
            let (replacement, length) = match tail.strip_prefix('{').and_then(|inner| inner.split_once('}')) {
                Some((inner, _)) => (self.look_up(inner)?, inner.len() + 2),
                None => {
                    let name = leading_name(tail);
                    let replacement = if is_upper_case(name) { self.variable(name, None)? } else { None };
                    (replacement, name.len())
                }
            };

            resolved += before;
            resolved += &replacement.unwrap_or_else(|| format!("${}", &tail[..length]));
            rest = &tail[length..];
        }
        Ok(resolved + rest)
    }

    /// `None` if the text between the braces is not a placeholder.
    fn look_up(&self, inner: &str) -> Result<Option<String>, String> {
        let name = leading_name(inner);
        let rest = &inner[name.len()..];
        let default = [":-", ":=", "-", "="].iter().find_map(|operator| rest.strip_prefix(operator));
        let is_shell_syntax = rest.is_empty() || rest.starts_with(":?") || default.is_some();

        match (name, rest.strip_prefix(':')) {
            // These two are Kafka Connect's providers.
            ("env", Some(name)) => self.environment.get(name).cloned().map(Some).ok_or_else(|| unset(name)),
            ("file", Some(argument)) => from_file(argument).map(Some),
            // A capture group, such as `${routedByValue}`, stays in the template.
            (_, None) if self.has_groups && !is_upper_case(name) => Ok(None),
            // A shell writes `${NAME}`, `${NAME:-default}` or `${NAME:?error}`.
            _ if is_shell_syntax => self.variable(name, default),
            // Quarkus writes `${NAME:default}`. A name in lower case would be an unknown provider.
            (_, Some(default)) if is_upper_case(name) => self.variable(name, Some(default)),
            _ => Err("only ${NAME}, ${env:NAME} and ${file:PATH:NAME} are supported".into()),
        }
    }

    fn variable(&self, name: &str, default: Option<&str>) -> Result<Option<String>, String> {
        let value = self.environment.get(name).map(String::as_str).filter(|value| !value.is_empty());
        match value.or(default) {
            Some(value) => Ok(Some(value.into())),
            None if self.has_groups => Ok(None), // the router later refuses the name unless it is a group
            None => Err(unset(name)),
        }
    }
}

fn unset(name: &str) -> String {
    format!("the environment variable {name} is not set")
}

fn from_file(argument: &str) -> Result<String, String> {
    let (path, name) = argument.rsplit_once(':').ok_or("${file:PATH:NAME} lacks the name")?;
    let bytes = std::fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    // `parse` returns one set of options for each connector or worker. A plain properties file yields a single set.
    let value = super::file::parse(&bytes).ok().and_then(|mut parts| parts.first_mut()?.remove(name));
    value.ok_or_else(|| format!("{path} has no property {name}"))
}

fn leading_name(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    &text[..end]
}

/// Distinguishes a variable from a nested Java class (`Outer$Inner`), a provider (`${vault:x}`) and a numbered group (`$1`).
fn is_upper_case(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_uppercase()) && !name.contains(|c: char| c.is_ascii_lowercase())
}
