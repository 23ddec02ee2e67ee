//! Lists the objects that a part's migrations create and that the database no longer has. `migrate` and `check` report
//! them, and `repair` runs their statements again. In a migration, each statement starts in the first column.
//!
//! A part is a separately versioned piece of the schema, such as the outbox. A step is one of its migrations.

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
    /// The statement, with the placeholder `{schema}` for the schema's quoted name.
    template: &'static str,
}

impl Object {
    /// The statement, for this schema.
    pub(crate) fn sql(&self, schema: &str) -> String {
        self.template.replace("{schema}", &quote(schema))
    }

    /// False for a `DO` block or an `ALTER TABLE`, which complete a table, and for a new version of an earlier
    /// function.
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

    fn key(&self) -> CatalogKey<'static> {
        let name = self.name;
        match self.kind {
            "FUNCTION" | "PROCEDURE" => {
                // The text after the first parenthesis is the parameter list, where postbox's types are
                // schema-qualified.
                let parameters = self.template.split(['(', ')']).nth(1).unwrap_or_default();
                let own_parameters = parameters.matches("{schema}.").count() as i64;
                CatalogKey { catalog: "FUNCTION", name, own_parameters }
            }
            "DOMAIN" | "TRIGGER" => CatalogKey { catalog: self.kind, name, own_parameters: 0 },
            _ => CatalogKey { catalog: "RELATION", name, own_parameters: 0 },
        }
    }
}

/// What identifies an object both in a migration and in the database's catalogs.
#[derive(PartialEq, Eq, Hash)]
struct CatalogKey<'a> {
    catalog: &'a str,
    name: &'a str,
    /// The number of a function's parameters whose type is one of postbox's own, or 0 for other objects. The overloads
    /// of a function all differ in this number, so it tells them apart.
    own_parameters: i64,
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.to_lowercase(), self.name)
    }
}

/// The objects of a step, in the order of their creation.
pub(crate) fn of(step: &Migration) -> Vec<Object> {
    let mut objects: Vec<Object> = Vec::new();
    for template in statements(step.template) {
        if let Some(object) = named_object(template) {
            objects.push(object);
            continue;
        }

        // A `DO` block completes the last table before it that is not a partition.
        let is_parent_table = |object: &&Object| object.kind == "TABLE" && !object.template.contains(" PARTITION OF ");
        if let Some(table) = objects.iter().rfind(is_parent_table) {
            objects.push(Object { template, ..*table });
        }
    }
    objects
}

/// Splits a migration into its statements, each of which starts a line. The migration's first line never counts as a
/// start, and the text before the first statement is dropped.
fn statements(text: &'static str) -> Vec<&'static str> {
    let line_starts = text.match_indices('\n').map(|(at, _)| at + 1);
    let is_statement = |at: &usize| ["CREATE ", "DO ", ALTER_TABLE].iter().any(|word| text[*at..].starts_with(word));
    let bounds: Vec<usize> = line_starts.filter(is_statement).chain([text.len()]).collect();
    bounds.windows(2).map(|pair| &text[pair[0]..pair[1]]).collect()
}

/// The object that a `CREATE` or an `ALTER TABLE` names.
fn named_object(template: &'static str) -> Option<Object> {
    let is_modifier = |word: &str| matches!(word, "CONSTRAINT" | "UNIQUE" | "OR" | "REPLACE");
    let mut words = template.split([' ', '(']).filter(|word| !is_modifier(word));
    if let (Some("CREATE"), Some(kind), Some(name)) = (words.next(), words.next(), words.next()) {
        let name = name.trim_start_matches("{schema}.").split(';').next().unwrap_or(name);
        return Some(Object { kind, name, template });
    }

    let name = template.strip_prefix(ALTER_TABLE)?.split_whitespace().next()?;
    Some(Object { kind: "TABLE", name, template })
}

/// The objects of the steps up to `version` that do not exist.
pub(crate) async fn missing(
    client: &Client,
    schema: &str,
    part: &Part,
    version: i32,
) -> Result<Vec<Object>, SourceError> {
    let list_objects = "SELECT 'RELATION', relname::text, 0
         FROM pg_class
         WHERE relnamespace = $1::regnamespace
         UNION ALL
         SELECT 'FUNCTION', proname::text, (
           SELECT count(*)
           FROM unnest(proargtypes::oid[]) parameter
           JOIN pg_type t ON t.oid = parameter
           WHERE t.typnamespace = pronamespace)
         FROM pg_proc
         WHERE pronamespace = $1::regnamespace
         UNION ALL
         SELECT 'DOMAIN', typname::text, 0
         FROM pg_type
         WHERE typnamespace = $1::regnamespace AND typtype = 'd'
         UNION ALL
         SELECT 'TRIGGER', tgname::text, 0
         FROM pg_trigger t
         JOIN pg_class c ON c.oid = t.tgrelid
         WHERE c.relnamespace = $1::regnamespace";
    let schema = quote(schema);
    let doing = "list the schema's objects";
    let rows =
        with_timeout(STATEMENT_TIMEOUT, doing, client.query_typed(list_objects, &[(&schema, Type::TEXT)])).await?;
    let present: HashSet<CatalogKey<'_>> = rows
        .iter()
        .map(|row| CatalogKey { catalog: row.get(0), name: row.get(1), own_parameters: row.get(2) })
        .collect();

    let expected = part.steps.iter().filter(|step| step.version <= version).flat_map(of);
    Ok(expected.filter(|object| !present.contains(&object.key())).collect())
}
