//! `postbox schema check`: reports whether two versions of an event can be in use at the same time.

use super::output::{Format, print, print_json};
use crate::compatibility::{Affected, BreakingChange, breaking_changes, external_references};
use crate::failure::Failure;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  postbox schema check order.placed.1.json order.placed.2.json
  postbox schema register")]
pub(crate) enum Command {
    /// Check that consumers of either schema version can read events of both
    Check(Args),
    /// Register the streams' schema files in their schema registry
    Register(super::register::Args),
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Adding an optional field is compatible. Removing a field, making it required or changing its type is not: use a new event
type for that. A change that the check cannot judge is reported as unclear, and counts as incompatible.

Examples:
  postbox schema check order.placed.1.json order.placed.2.json
  postbox schema check <(git show main:schemas/order.json) schemas/order.json")]
pub(crate) struct Args {
    /// The current JSON Schema
    old: PathBuf,
    /// The proposed JSON Schema
    new: PathBuf,
    #[command(flatten)]
    format: Format,
}

pub(crate) fn check(args: &Args) -> Result<(), Failure> {
    let old = read(&args.old)?;
    let new = read(&args.new)?;
    let found = breaking_changes(&old, &new);

    if args.format.json {
        print_json(&json!(found))?;
    } else if found.is_empty() {
        print("compatible: consumers of both versions can read events of both\n")?;
    } else {
        print(&found.iter().map(line).collect::<String>())?;
    }
    if !args.format.json {
        // The comparison does not follow a `$ref` to another file, so a breaking change there would go unnoticed.
        for file in external_references(&new) {
            print(&format!("not read: {file}; compare it separately when it changes\n"))?;
        }
    }

    let subject = match found.len() {
        0 => return Ok(()),
        1 => "change is",
        _ => "changes are",
    };
    // `unwell` exits with 3: the command ran, and found a problem. An unusable file exits with 2 instead.
    Err(Failure::unwell(format!("schema check: {} {subject} not compatible", found.len()))
        .remedy("use a new event type, or make the change in steps that both versions can read"))
}

/// A schema is an object or a boolean; anything else is some other file.
fn read(path: &Path) -> Result<Value, Failure> {
    let invalid = |why: String| Failure::usage(format!("{}: {why}", path.display()));
    let text = postbox_input::text::read_bytes(path).map_err(|error| invalid(error.to_string()))?;
    let schema: Value = serde_json::from_slice(&text).map_err(|error| invalid(format!("invalid JSON: {error}")))?;

    match schema {
        Value::Object(_) | Value::Bool(_) => Ok(schema),
        _ => Err(invalid("not a JSON Schema: expected an object".into())),
    }
}

fn line(found: &BreakingChange) -> String {
    let affected = match found.breaks {
        Affected::OldConsumers => "old consumers",
        Affected::NewConsumers => "new consumers",
        Affected::Unclear => "unclear",
    };
    let field = if found.field.is_empty() { "the event" } else { &found.field };
    format!("{affected:13}  {field}: {}\n", found.what)
}
