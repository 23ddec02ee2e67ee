//! Puts the queue's routines into its migrations, so that each routine is written only once, in `schema/current`.
//!
//! A migration has the line `-- install: NAME FINGERPRINT` for each routine that it adds or changes. The routine's present
//! definition takes the place of the last such line, so a new database gets each routine once. The fingerprint makes each
//! change of a routine also a change of a migration, and so of a version.

use super::current::{self, Files};
use super::{MYSQL, Migration, POSTGRES, Part};
use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

const DIRECTIVE: &str = "-- install: ";

/// The template and the complete SQL of each migration that installs routines.
static SCRIPTS: LazyLock<Vec<(&str, String)>> =
    LazyLock::new(|| [Dialect::Postgres, Dialect::MySql].into_iter().flat_map(scripts).collect());

#[derive(Clone, Copy)]
enum Dialect {
    Postgres,
    MySql,
}

#[derive(Clone, Copy)]
struct Routine {
    /// `FUNCTION` or `PROCEDURE`.
    kind: &'static str,
    /// The statement from the routine's name on, with its delimiter.
    rest: &'static str,
    /// The line that grants it to all roles, if it has one.
    grant: Option<&'static str>,
}

/// The SQL of a migration, with the routines that it installs.
pub(super) fn script(template: &'static str) -> &'static str {
    let found = SCRIPTS.iter().find(|(own, _)| *own == template);
    found.map_or(template, |(_, script)| script)
}

fn scripts(dialect: Dialect) -> Vec<(&'static str, String)> {
    let (parts, files): (&[Part], &[Files]) = match dialect {
        Dialect::Postgres => (POSTGRES, current::POSTGRES),
        Dialect::MySql => (MYSQL, current::MYSQL),
    };
    let steps = parts.iter().find(|part| part.name == "queue").expect("the database has a queue").steps;
    let (_, files) = files.iter().find(|(part, _)| *part == "queue").expect("the database has a queue");

    let routines = files.iter().flat_map(|file| defined_in(dialect, file)).collect();

    let installing = steps.iter().enumerate().filter(|(_, step)| step.template.contains(DIRECTIVE));
    installing.map(|(index, step)| (step.template, expand(dialect, steps, index, &routines))).collect()
}

/// The SQL of `steps[index]`. `routines` are those of the current schema.
fn expand(dialect: Dialect, steps: &[Migration], index: usize, routines: &HashMap<&str, Routine>) -> String {
    let earlier = installed_in(&steps[..index]);
    let later = installed_in(&steps[index + 1..]);

    let mut script = String::new();
    for line in steps[index].template.split_inclusive('\n') {
        let Some(name) = installed_by(line) else {
            script += line;
            continue;
        };

        // A later migration may have changed the routine again, or have dropped it.
        let Some(&Routine { kind, rest, grant }) = routines.get(name).filter(|_| !later.contains(name)) else {
            continue;
        };

        script += &match dialect {
            _ if !earlier.contains(name) => format!("CREATE {kind} {{schema}}.{rest}\n"),
            Dialect::Postgres => format!("CREATE OR REPLACE {kind} {{schema}}.{rest}\n"),
            Dialect::MySql => format!("DROP {kind} IF EXISTS {{schema}}.{name};;\nCREATE {kind} {{schema}}.{rest}\n"),
        };
        script.extend(grant);
        script.push('\n');
    }
    script
}

/// The routine that this line of a migration installs.
fn installed_by(line: &str) -> Option<&str> {
    line.strip_prefix(DIRECTIVE)?.split_whitespace().next()
}

fn installed_in(steps: &[Migration]) -> HashSet<&str> {
    steps.iter().flat_map(|step| step.template.lines()).filter_map(installed_by).collect()
}

/// The routines that a file of the current schema creates, by their names.
fn defined_in(dialect: Dialect, file: &'static str) -> HashMap<&'static str, Routine> {
    let delimiter = match dialect {
        Dialect::Postgres => "$body$;",
        Dialect::MySql => ";;",
    };
    let grants = Vec::from_iter(file.split_inclusive('\n').filter(|line| line.starts_with("GRANT ")));

    let routine_at = |(offset, create): (usize, &str)| {
        let definition = &file[offset + create.len()..];
        let kind = ["FUNCTION", "PROCEDURE"].into_iter().find(|kind| definition.starts_with(kind))?;
        let rest = definition[kind.len()..].strip_prefix(" {schema}.")?;
        let (name, _) = rest.split_once('(')?;
        let length = rest.find(delimiter)? + delimiter.len();

        let grants_it = format!("GRANT EXECUTE ON {kind} {{schema}}.{name}(");
        let grant = grants.iter().copied().find(|line| line.starts_with(&grants_it));
        Some((name, Routine { kind, rest: &rest[..length], grant }))
    };
    file.match_indices("CREATE ").filter_map(routine_at).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS: [Migration; 3] = [
        Migration { version: 1, template: "-- install: old\n" },
        Migration { version: 2, template: "-- install: twice 1\n-- install: gone 1\nDO 0;;\n-- install: new 1\n" },
        Migration { version: 3, template: "-- install: old 2\n-- install: twice 2\n" },
    ];

    #[test]
    fn a_routine_is_installed_by_the_last_migration_that_names_it() {
        let file = "CREATE PROCEDURE {schema}.old() DO 2;;
            CREATE PROCEDURE {schema}.unchanged() DO 1;;
            CREATE PROCEDURE {schema}.new() DO 1;;
            CREATE FUNCTION {schema}.twice() RETURN 2;;";
        let routines = defined_in(Dialect::MySql, file);

        assert_eq!(expand(Dialect::MySql, &STEPS, 1, &routines), "DO 0;;\nCREATE PROCEDURE {schema}.new() DO 1;;\n\n");
        assert_eq!(
            expand(Dialect::MySql, &STEPS, 2, &routines),
            "DROP PROCEDURE IF EXISTS {schema}.old;;\nCREATE PROCEDURE {schema}.old() DO 2;;\n\n\
             DROP FUNCTION IF EXISTS {schema}.twice;;\nCREATE FUNCTION {schema}.twice() RETURN 2;;\n\n"
        );
    }

    #[test]
    fn postgres_replaces_a_routine_in_place() {
        let file = "CREATE PROCEDURE {schema}.old() AS $body$ BEGIN NULL; END $body$;\n\
                    GRANT EXECUTE ON PROCEDURE {schema}.old() TO a;\n";

        assert_eq!(
            expand(Dialect::Postgres, &STEPS, 2, &defined_in(Dialect::Postgres, file)),
            "CREATE OR REPLACE PROCEDURE {schema}.old() AS $body$ BEGIN NULL; END $body$;\n\
             GRANT EXECUTE ON PROCEDURE {schema}.old() TO a;\n\n"
        );
    }
}
