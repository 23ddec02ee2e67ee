//! Later migrations replace or drop routines if they exist. Before a part's first migration, such a routine is the application's.

use crate::definition::Product;
use crate::dialect::join;
use postbox::schema::{Migration, Part};
use postbox_postgres::internal::values::literal;
use std::collections::BTreeSet;

/// A statement that fails if the schema has such a routine. It is empty for all but a part's first step.
pub(super) fn refuse_sql(part: &Part, step: &Migration, schema: &str) -> String {
    let routines = Vec::from_iter(if step.version == 1 { replaced_routines(part) } else { BTreeSet::new() });
    if routines.is_empty() {
        return String::new();
    }

    format!(
        "DO $names$ DECLARE taken regprocedure; BEGIN\n\
         SELECT p.oid INTO taken\n\
         FROM (VALUES\n  {routines}) own (name, first_parameter)\n\
         JOIN pg_catalog.pg_proc p ON p.proname = own.name\n\
         JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace AND n.nspname = {schema}\n\
         WHERE (coalesce(p.proargnames[1], '') = own.first_parameter) IS NOT FALSE;\n\
         IF FOUND THEN RAISE duplicate_function USING MESSAGE = format('function %s already exists', taken); END IF;\n\
         END $names$;\n",
        schema = literal(schema),
        routines = join(routines.chunks(3).map(|line| line.join(", ")), ",\n  "),
    )
}

/// Each routine's name and first parameter, as an SQL row. PostgreSQL replaces a routine only if its parameters keep their names.
/// A `DROP` without a signature takes any parameters, which null stands for.
fn replaced_routines(part: &Part) -> BTreeSet<String> {
    let mut rows = BTreeSet::new();

    for step in part.steps {
        for routine in Product::Postgres.replaced_by(step) {
            rows.insert(format!("('{}', '{}')", routine.name, routine.first_parameter()));
        }

        for dropped in step.template.lines().filter_map(|line| line.strip_prefix("DROP FUNCTION IF EXISTS {schema}.")) {
            rows.insert(match dropped.split_once("()") {
                Some((name, _)) => format!("('{name}', '')"),
                None => format!("('{}', NULL)", dropped.trim_end_matches(';')),
            });
        }
    }
    rows
}
