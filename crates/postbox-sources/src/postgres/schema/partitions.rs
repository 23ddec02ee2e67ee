//! SQL for the outbox's ring of partitions: their names, their generation, and the retention period that rotates them.

use crate::postgres::connection::values::literal;
use postbox::schema::quote;
use std::cmp::Ordering;
use std::time::Duration;

/// A hundred years: the server's times have an end.
const SECONDS_MAX: u64 = 100 * 365 * 86_400;

/// A retention as the schema has it: whole seconds, since a bin's period is counted in them.
pub(crate) fn retention_seconds(retention: Duration) -> i64 {
    let seconds = retention.as_secs() + u64::from(retention.subsec_nanos() > 0);
    i64::try_from(seconds.clamp(1, SECONDS_MAX)).expect("a hundred years are few seconds")
}

/// Reads the retention that the schema was migrated with.
pub(crate) fn read_retention_sql(schema: &str) -> String {
    format!("SELECT {}.retention_seconds()", quote(schema))
}

/// Has the schema keep events for so long, in its present generation of bins. Takes no lock on any table. Rows stay in the
/// bins where they are; those of the new length fill and empty as before, since `RetentionTask::ripe` asks nothing of a bin's
/// number or of the clock.
pub(crate) fn set_retention_sql(schema: &str, retention: Duration) -> String {
    let (name, seconds) = (quote(schema), retention_seconds(retention));
    let period = (seconds + 3) / 4; // rounded up: of six periods, four must hold the retention
    format!(
        "CREATE OR REPLACE FUNCTION {name}.retention_seconds() RETURNS bigint LANGUAGE sql STABLE PARALLEL SAFE\nRETURN {seconds};\n\
         DO $postbox$ BEGIN\n\
         EXECUTE format($body$CREATE OR REPLACE FUNCTION %s.bin() RETURNS smallint LANGUAGE sql STABLE PARALLEL SAFE\n\
         RETURN (%s * 6 + date_part('epoch', now())::bigint / {period} %% 6)::smallint$body$, $name${name}$name$,\n  \
         (SELECT count(*) / 6 - 1 FROM pg_inherits WHERE inhparent = $name${name}.outbox$name$::regclass));\n\
         END $postbox$;\n"
    )
}

/// What is wrong where the schema was migrated with another retention than the configured one.
pub(crate) fn retention_mismatch(installed: i64, configured: Duration) -> Option<String> {
    let configured = retention_seconds(configured);
    let kept = match installed.cmp(&configured) {
        Ordering::Equal => return None,
        Ordering::Less => {
            "events stay for the configured time or longer: while writing never pauses, no bin may ever be emptied"
        }
        Ordering::Greater => "events stay as long as the schema says",
    };
    Some(format!(
        "retention: source.retention asks for {configured} s, the schema was migrated with {installed} s; until they agree {kept}"
    ))
}

/// Reads the generation of bins that is written now: six tables each, and one for what is kept.
pub(crate) fn generation_sql(schema: &str) -> String {
    let outbox = format!("{}.outbox", quote(schema)).replace('\'', "''");
    format!("SELECT (count(*) / 6 - 1)::smallint FROM pg_inherits WHERE inhparent = '{outbox}'::regclass")
}

/// Names the bins that retention empties, of this generation and the ones before.
pub(crate) fn names_sql(schema: &str) -> String {
    let table = |name: &str| format!("{}::regclass", literal(&format!("{}.{name}", quote(schema))));
    format!(
        "SELECT inhrelid::regclass::text FROM pg_inherits WHERE inhparent = {} AND inhrelid <> {}",
        table("outbox"),
        table("outbox_kept")
    )
}
