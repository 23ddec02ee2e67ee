//! Lists the objects that a part's migrations create and that the database no longer has. `migrate` and `check` report
//! them, and `repair` runs their statements again. In a migration, each statement starts in the first column.

use postbox::schema::{Migration, Part, quote};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use std::collections::HashSet;
use std::fmt;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

const ALTER_TABLE: &str = "ALTER TABLE {schema}.";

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

    /// False for a `DO` block or an `ALTER TABLE`, which complete a table, and for a new version of an earlier function.
    pub(crate) fn is_definition(&self) -> bool {
        self.template.starts_with("CREATE ") && !self.template.starts_with("CREATE OR REPLACE ")
    }

    pub(crate) fn is_table(&self) -> bool {
        self.is_definition() && self.kind == "TABLE"
    }

    /// False for indexes and triggers, which an operator may have dropped on purpose.
    pub(crate) fn is_required(&self) -> bool {
        self.is_definition() && !matches!(self.kind, "INDEX" | "TRIGGER")
    }

    /// The catalog, the name, and the number of a function's parameters whose type is one of postbox's own. That
    /// number ranks the overloads of a function, so each overload has another.
    fn key(&self) -> (&'static str, &'static str, i64) {
        match self.kind {
            "FUNCTION" | "PROCEDURE" => {
                let parameters = self.template.split(['(', ')']).nth(1).unwrap_or_default();
                ("FUNCTION", self.name, parameters.matches("{schema}.").count() as i64)
            }
            "DOMAIN" | "TRIGGER" => (self.kind, self.name, 0),
            _ => ("RELATION", self.name, 0),
        }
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
    let is_statement = |at: &usize| ["CREATE ", "DO ", ALTER_TABLE].iter().any(|word| text[*at..].starts_with(word));
    let bounds: Vec<usize> = line_starts.filter(is_statement).chain([text.len()]).collect();
    let mut objects: Vec<Object> = Vec::new();
    for template in bounds.windows(2).map(|pair| &text[pair[0]..pair[1]]) {
        let mut words =
            template.split([' ', '(']).filter(|word| !matches!(*word, "CONSTRAINT" | "UNIQUE" | "OR" | "REPLACE"));
        if let (Some("CREATE"), Some(kind), Some(name)) = (words.next(), words.next(), words.next()) {
            objects.push(Object {
                kind,
                name: name.trim_start_matches("{schema}.").split(';').next().unwrap_or(name),
                template,
            });
        } else if let Some(name) = template.strip_prefix(ALTER_TABLE).and_then(|rest| rest.split_whitespace().next()) {
            objects.push(Object { kind: "TABLE", name, template });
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
    let sql = "SELECT 'RELATION', relname::text, 0 FROM pg_class WHERE relnamespace = $1::regnamespace \
               UNION ALL SELECT 'FUNCTION', proname::text, (SELECT count(*) FROM unnest(proargtypes::oid[]) parameter \
               JOIN pg_type t ON t.oid = parameter WHERE t.typnamespace = pronamespace) \
               FROM pg_proc WHERE pronamespace = $1::regnamespace \
               UNION ALL SELECT 'DOMAIN', typname::text, 0 FROM pg_type WHERE typnamespace = $1::regnamespace AND typtype = 'd' \
               UNION ALL SELECT 'TRIGGER', tgname::text, 0 FROM pg_trigger t JOIN pg_class c ON c.oid = t.tgrelid \
               WHERE c.relnamespace = $1::regnamespace";
    let name = quote(schema);
    let rows =
        with_timeout(STATEMENT_TIMEOUT, "list the schema's objects", client.query_typed(sql, &[(&name, Type::TEXT)]))
            .await?;
    let present: HashSet<(&str, &str, i64)> = rows.iter().map(|row| (row.get(0), row.get(1), row.get(2))).collect();
    let expected = part.steps.iter().filter(|step| step.version <= version).flat_map(of);
    Ok(expected.filter(|object| !present.contains(&object.key())).collect())
}
