//! Lists the objects that a part's migrations create and that the database no longer has. `migrate` and `check` report
//! them, and `repair` runs their statements again. In a migration, each `CREATE` and `DO` starts in the first column.

use crate::postgres::connection::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox::schema::{Migration, Part, quote};
use postbox_engine::SourceError;
use std::collections::HashSet;
use std::fmt;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

/// One statement of a migration, and the object that it belongs to.
#[derive(Clone)]
pub(crate) struct Object {
    /// The keyword after `CREATE`, such as `TABLE` or `FUNCTION`.
    kind: &'static str,
    pub(crate) name: &'static str,
    template: &'static str,
}

impl Object {
    pub(crate) fn sql(&self, schema: &str) -> String {
        self.template.replace("{schema}", &quote(schema))
    }

    /// False for a `DO` block, which completes the table before it.
    pub(crate) fn is_definition(&self) -> bool {
        self.template.starts_with("CREATE ")
    }

    pub(crate) fn is_table(&self) -> bool {
        self.is_definition() && self.kind == "TABLE"
    }

    /// False for indexes and triggers, which an operator may have dropped on purpose.
    pub(crate) fn is_required(&self) -> bool {
        self.is_definition() && !matches!(self.kind, "INDEX" | "TRIGGER")
    }

    fn catalog(&self) -> &'static str {
        if matches!(self.kind, "FUNCTION" | "TRIGGER") { self.kind } else { "RELATION" }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.to_lowercase(), self.name)
    }
}

/// The objects of a step, in the order of their creation.
pub(crate) fn of(step: &Migration) -> Vec<Object> {
    let text = step.template;
    let line_starts = text.match_indices('\n').map(|(at, _)| at + 1);
    let is_statement = |at: &usize| ["CREATE ", "DO "].iter().any(|word| text[*at..].starts_with(word));
    let bounds: Vec<usize> = line_starts.filter(is_statement).chain([text.len()]).collect();
    let mut objects: Vec<Object> = Vec::new();
    for template in bounds.windows(2).map(|pair| &text[pair[0]..pair[1]]) {
        let mut words = template.split([' ', '(']).filter(|word| !matches!(*word, "CONSTRAINT" | "UNIQUE"));
        if let (Some("CREATE"), Some(kind), Some(name)) = (words.next(), words.next(), words.next()) {
            objects.push(Object {
                kind,
                name: name.trim_start_matches("{schema}.").split(';').next().unwrap_or(name),
                template,
            });
        } else {
            let table =
                objects.iter().rfind(|object| object.kind == "TABLE" && !object.template.contains(" PARTITION OF "));
            objects.extend(table.cloned().map(|table| Object { template, ..table }));
        }
    }
    objects
}

/// The objects of the steps up to `version` that do not exist.
pub(crate) async fn missing(
    client: &Client,
    schema: &str,
    part: &Part,
    version: i32,
) -> Result<Vec<Object>, SourceError> {
    let sql = "SELECT 'RELATION', relname::text FROM pg_class WHERE relnamespace = $1::regnamespace \
               UNION ALL SELECT 'FUNCTION', proname::text FROM pg_proc WHERE pronamespace = $1::regnamespace \
               UNION ALL SELECT 'TRIGGER', tgname::text FROM pg_trigger t JOIN pg_class c ON c.oid = t.tgrelid \
               WHERE c.relnamespace = $1::regnamespace";
    let name = quote(schema);
    let rows =
        with_timeout(STATEMENT_TIMEOUT, "list the schema's objects", client.query_typed(sql, &[(&name, Type::TEXT)]))
            .await?;
    let present: HashSet<(&str, &str)> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
    let expected = part.steps.iter().filter(|step| step.version <= version).flat_map(of);
    Ok(expected.filter(|object| !present.contains(&(object.catalog(), object.name))).collect())
}
