//! The migration scripts for MySQL and MariaDB, which the server's own command-line client runs.
//!
//! A part is a separately installable piece of postbox's schema, such as the inbox, and a step is one of its versions.

use crate::names::quote_mysql as quote;
use postbox::schema::{Migration, Part};
use postbox_engine::key_of;

/// Brings a part in `database` from version `installed` (0: not installed) to the newest, and records every version in
/// the table `migration`. Versions up to `installed` are recorded without being run.
///
/// ```
/// let script = postbox_db::internal::mysql::script("postbox", &postbox::schema::MYSQL[0], 1);
/// assert!(script.contains("`postbox`.migration") && !script.contains("CREATE TABLE `postbox`.inbox ("));
/// ```
pub fn script(database: &str, part: &Part, installed: i32) -> String {
    let schema = quote(database);
    let create_ledger = create_ledger(&schema);

    let mut script = String::new();
    for step in part.steps {
        let statements = match installed {
            0 => without_drops(step).replace("{schema}", &schema),
            _ if step.version > installed => step.mysql(database),
            _ => probe(step, &schema),
        };
        let record = record(&schema, part, step);
        script += &format!("{statements}\n{create_ledger};\n{record};\nCOMMIT;\n");
    }
    script
}

/// The step's checksum, which the table `migration` stores.
pub(crate) fn checksum(step: &Migration) -> String {
    step.released_checksum().map_or_else(|| hash(step.template), str::to_owned)
}

/// `key_of`, the hash of aggregates, serves as a stable hash function here.
pub(super) fn hash(sql: &str) -> String {
    format!("{:016x}", key_of("mysql", sql))
}

/// The routine that this line of a migration drops.
pub(super) fn dropped_by(line: &str) -> Option<&str> {
    let (_, name) = line.strip_prefix("DROP ")?.split_once(" IF EXISTS {schema}.")?;
    name.trim_end().strip_suffix(";;")
}

/// The statement that creates the table `migration`. `schema` is quoted.
pub(super) fn create_ledger(schema: &str) -> String {
    format!(
        "CREATE TABLE IF NOT EXISTS {schema}.migration (part varchar(32), version int, checksum char(16) NOT NULL,\n  \
         compatible_from int NOT NULL, applied_at datetime NOT NULL, PRIMARY KEY (part, version)) ENGINE = InnoDB"
    )
}

/// The statement that records a step in the table `migration`, unless it is recorded already. `schema` is quoted.
/// `compatible_from` is the oldest version that a build must know to work with this step.
pub(super) fn record(schema: &str, part: &Part, step: &Migration) -> String {
    format!(
        "INSERT INTO {schema}.migration (part, version, checksum, compatible_from, applied_at)\n  \
         VALUES ('{part}', {version}, '{checksum}', {compatible_from}, utc_timestamp()) \
         ON DUPLICATE KEY UPDATE version = version",
        part = part.name,
        version = step.version,
        checksum = checksum(step),
        compatible_from = step.compatible_from(),
    )
}

/// A new database has none of postbox's routines, so one with such a name is somebody else's.
fn without_drops(step: &Migration) -> String {
    step.script().split_inclusive('\n').filter(|line| dropped_by(line).is_none()).collect()
}

/// Statements that fail unless the step's tables exist, or its routines if it has no table. They stand in for a step
/// that is said to be installed, so that one that never ran is not recorded. A step that creates nothing has no probe.
fn probe(step: &Migration, schema: &str) -> String {
    let created = |prefix: &'static str| {
        step.script().lines().filter_map(move |line| line.strip_prefix(prefix)?.split([' ', '(']).next())
    };

    let tables: String =
        created("CREATE TABLE {schema}.").map(|table| format!("SELECT 1 FROM {schema}.{table} LIMIT 0;\n")).collect();
    if !tables.is_empty() {
        return tables;
    }

    let functions = created("CREATE FUNCTION {schema}.").map(|name| ("FUNCTION", name));
    let procedures = created("CREATE PROCEDURE {schema}.").map(|name| ("PROCEDURE", name));
    functions.chain(procedures).map(|(kind, name)| format!("SHOW CREATE {kind} {schema}.{name};\n")).collect()
}
