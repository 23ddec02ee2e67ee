//! Applies environment variables to the parsed file, and remembers the origin of each value for error messages.
//! Values from the file keep their span. The n-th variable gets an artificial span n bytes past the end of the file.

use postbox_input::choice;
use std::collections::BTreeMap;
use std::ops::Range;
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

/// The prefix of every variable that sets a key: POSTBOX__SECTION__KEY.
const PREFIX: &str = "POSTBOX__";

/// The variables that set a key, by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Variables(Vec<Variable>);

#[derive(Clone, Debug)]
struct Variable {
    name: String,
    value: String,
    /// The key does not accept a string, so the value is parsed as TOML, for example as a number or a list.
    typed: bool,
}

/// Where a value came from.
#[derive(Debug, PartialEq)]
pub(super) enum Origin {
    /// Byte offset in the file.
    File(usize),
    /// Name of the variable.
    Variable(String),
}

impl Variables {
    pub(super) fn new(environment: &BTreeMap<String, String>) -> Variables {
        let overrides = environment.iter().filter(|(name, _)| name.starts_with(PREFIX));
        let variable =
            |(name, value): (&String, &String)| Variable { name: name.clone(), value: value.clone(), typed: false };
        Variables(overrides.map(variable).collect())
    }

    /// Where the value with this span came from, in a file of `file_bytes` bytes.
    pub(super) fn origin(&self, span: &Range<usize>, file_bytes: usize) -> Origin {
        match span.start.checked_sub(file_bytes + 1).and_then(|n| self.0.get(n)) {
            Some(variable) => Origin::Variable(variable.name.clone()),
            None => Origin::File(span.start),
        }
    }

    /// Marks the variable at this span as typed. Returns false if it already was, or if the span is in the file.
    ///
    /// A variable's text does not reveal its type: `123` may be a password. The loader tries a string, and calls this
    /// if the key refuses one. It tries again only if the result is true.
    pub(super) fn retype(&mut self, span: &Range<usize>, file_bytes: usize) -> bool {
        let variable = span.start.checked_sub(file_bytes + 1).and_then(|n| self.0.get_mut(n));
        variable.is_some_and(|variable| !std::mem::replace(&mut variable.typed, true))
    }

    /// Applies the variables to the table of a file of `file_bytes` bytes.
    pub(super) fn apply<'a>(&'a self, table: &mut DeTable<'a>, file_bytes: usize) {
        for (n, variable) in self.0.iter().enumerate() {
            let span = file_bytes + 1 + n..file_bytes + 2 + n;
            let path: Vec<String> = variable.name[PREFIX.len()..].split("__").map(str::to_lowercase).collect();
            let (key, sections) = path.split_last().expect("split yields at least one part");

            let mut current = &mut *table;
            for section in sections {
                current = sub_table(current, section, &span);
            }

            // Inserting alone would keep the old key, whose span points into the file.
            current.remove(key.as_str());
            current.insert(name(key, &span), Spanned::new(span.clone(), variable.value(&span)));
        }
    }
}

impl Variable {
    fn value(&self, span: &Range<usize>) -> DeValue<'_> {
        // TOML's booleans are lowercase, but a variable may also say `True` or `TRUE`.
        let text = choice::find(&self.value, &["true", "false"]).unwrap_or(&self.value);
        let typed = self.typed.then(|| DeValue::parse(text).ok()).flatten();
        match typed {
            Some(value) => with_span(value.into_inner(), span),
            // Invalid TOML stays a string too, so that the key's own error names the expected type.
            None => DeValue::String(self.value.as_str().into()),
        }
    }
}

fn name<'a>(text: &str, span: &Range<usize>) -> Spanned<DeString<'a>> {
    Spanned::new(span.clone(), text.to_owned().into())
}

/// Returns the nested table. Creates it if the key is missing or holds another type.
fn sub_table<'t, 'a>(table: &'t mut DeTable<'a>, section: &str, span: &Range<usize>) -> &'t mut DeTable<'a> {
    if !table.get(section).is_some_and(|value| value.get_ref().is_table()) {
        table.remove(section);
        table.insert(name(section, span), Spanned::new(span.clone(), DeValue::Table(DeTable::new())));
    }

    match table.get_mut(section).map(Spanned::get_mut) {
        Some(DeValue::Table(inner)) => inner,
        _ => unreachable!("the table was found or inserted above"),
    }
}

/// Assigns one span to a value and all its children. Their offsets in the variable would pass for offsets in the file.
fn with_span<'a>(value: DeValue<'a>, span: &Range<usize>) -> DeValue<'a> {
    let respan = |value: Spanned<DeValue<'a>>| Spanned::new(span.clone(), with_span(value.into_inner(), span));
    match value {
        DeValue::Array(items) => DeValue::Array(items.into_iter().map(respan).collect()),
        DeValue::Table(items) => {
            let rekey = |key: Spanned<DeString<'a>>| Spanned::new(span.clone(), key.into_inner());
            DeValue::Table(items.into_iter().map(|(key, value)| (rekey(key), respan(value))).collect())
        }
        other => other,
    }
}
