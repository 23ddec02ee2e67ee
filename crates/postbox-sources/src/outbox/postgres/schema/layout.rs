//! Verifies the cursor's assumptions about the outbox table: partitions, defaults, column types and sequence settings.
//!
//! A lease term begins with this check. Every read then compares a fingerprint of the catalog rows in the same
//! statement, so a later change fails the read before the cursor can pass an event.
//!
//! The outbox is partitioned by its column `bin`, whose default is the SQL function `bin()`. A generation is a set of
//! six partitions: generation `g` has the bins `6 * g` to `6 * g + 5`. `postbox rebase` starts a new generation when
//! the outbox moves to another cluster. Bin -1 is `outbox_kept`, for held events that outlive their partition.

use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{LAYOUT_CHANGED, STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::values::literal;
use std::fmt;
use tokio_postgres::Client;

/// The columns that are read in binary form, with their types.
const COLUMNS: &str = "('txid', 'xid8'), ('id', 'int8'), ('event_id', 'uuid'), ('aggregate_seq', 'int8'),
    ('schema_version', 'int4'), ('payload', 'json'), ('payload_binary', 'bytea'), ('headers', 'jsonb'),
    ('available_at', 'timestamptz'), ('created_at', 'timestamptz')";

/// The result of verifying the outbox table's definition for a lease term.
pub(crate) struct Layout {
    /// The generation of the partitions that receive writes.
    pub(crate) generation: i16,
    /// An `OFFSET` clause that skips no row, and fails once the definition has changed. PostgreSQL evaluates an
    /// `OFFSET` exactly once, even if no partition is left to scan.
    pub(crate) guard: String,
}

/// A change to the definition under which events could be skipped, reordered or garbled.
pub(crate) enum Defect {
    /// The name of a partition that was dropped or detached.
    Partition(String),
    /// `bin()` and the number of partitions disagree.
    Generation,
    /// The default of `txid` or `bin` was changed.
    Defaults,
    /// The id sequence caches values or does not count upwards.
    Sequence { cache: i64, increment: i64 },
    /// The SQL function `slot()` was replaced. It hashes an aggregate to 0..=255, which determines its shard.
    ShardFunction,
    /// The names and expected types of changed columns.
    Columns(String),
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const REPAIR: &str = "run `postbox repair`";
        match self {
            Defect::Partition(name) => write!(f, "the partition {name} was dropped or detached; hint: {REPAIR}"),
            Defect::Generation => write!(
                f,
                "the function bin() does not match the outbox's partitions; \
                 hint: detach partitions that postbox did not create, and {REPAIR}"
            ),
            Defect::Defaults => write!(f, "the default of outbox.txid or outbox.bin was changed; hint: {REPAIR}"),
            Defect::Sequence { cache, increment } => write!(
                f,
                "the sequence outbox_id_seq has CACHE {cache} and INCREMENT {increment}, so ids would not follow \
                 the order of writes; hint: {REPAIR}, or ALTER SEQUENCE .. CACHE 1 INCREMENT 1"
            ),
            Defect::ShardFunction => {
                write!(f, "the function slot(), which assigns events to shards, was replaced; hint: {REPAIR}")
            }
            Defect::Columns(columns) => {
                write!(f, "outbox columns were dropped or changed; hint: restore them with ALTER TABLE: {columns}")
            }
        }
    }
}

/// SQL for the oid of a table or sequence of the schema.
pub(crate) fn regclass(schema: &str, name: &str) -> String {
    let schema = quote(schema);
    let relation = literal(&format!("{schema}.{name}"));
    format!("{relation}::regclass")
}

/// SQL for the oid of a function of the schema.
fn regprocedure(schema: &str, signature: &str) -> String {
    let schema = quote(schema);
    let function = literal(&format!("{schema}.{signature}"));
    format!("{function}::regprocedure")
}

/// Selects `bin` and `name` of the partitions, up to `generation` (SQL), that are not attached.
pub(crate) fn detached_partitions_sql(schema: &str, generation: &str) -> String {
    let outbox = regclass(schema, "outbox");

    format!(
        "SELECT bin, name
         FROM generate_series(-1, 6 * ({generation}) + 5) bin,
           concat('outbox_', coalesce(nullif(bin, -1)::text, 'kept')) name
         WHERE NOT EXISTS (
           SELECT FROM pg_inherits i
           JOIN pg_class c ON c.oid = i.inhrelid
           WHERE i.inhparent = {outbox} AND c.relname = name AND NOT i.inhdetachpending
         )"
    )
}

/// Returns the generation of partitions, and all defects.
pub(crate) async fn inspect(client: &Client, schema: &str) -> Result<(i16, Vec<Defect>), SourceError> {
    let inspect = inspect_sql(schema);
    let row =
        with_timeout(STATEMENT_TIMEOUT, "inspect the outbox table", client.query_typed_one(&inspect, &[])).await?;

    let generation: i16 = row.get("generation");
    let current_bin: Option<i16> = row.get("current_bin");
    let detached_partition: Option<String> = row.get("detached_partition");
    let has_changed_defaults: bool = row.get("has_changed_defaults");
    let cache: i64 = row.get("cache");
    let increment: i64 = row.get("increment");
    let has_changed_slot: bool = row.get("has_changed_slot");
    let changed_columns: Option<String> = row.get("changed_columns");

    let defects = [
        detached_partition.map(Defect::Partition),
        current_bin.is_none_or(|bin| bin.div_euclid(6) != generation).then_some(Defect::Generation),
        has_changed_defaults.then_some(Defect::Defaults),
        (cache != 1 || increment < 1).then_some(Defect::Sequence { cache, increment }),
        has_changed_slot.then_some(Defect::ShardFunction),
        changed_columns.map(Defect::Columns),
    ];
    Ok((generation, defects.into_iter().flatten().collect()))
}

/// Selects the facts from which [`inspect`] derives the defects.
///
/// The generation follows from the number of partitions: six for each generation, and `outbox_kept`, which the division
/// drops. `slot()` is compared with its original formula on four sample aggregates.
fn inspect_sql(schema: &str) -> String {
    let name = quote(schema);
    let outbox = regclass(schema, "outbox");
    let sequence = regclass(schema, "outbox_id_seq");
    let bin_function = regprocedure(schema, "bin()");
    let detached = detached_partitions_sql(schema, &format!("{name}.bin() / 6"));

    format!(
        "SELECT
           (SELECT (count(*) / 6 - 1)::smallint FROM pg_inherits WHERE inhparent = {outbox}) AS generation,
           {name}.bin() AS current_bin,
           (SELECT min(name) FROM ({detached}) u) AS detached_partition,
           (SELECT count(*) <> 2
            FROM pg_attrdef d
            JOIN pg_attribute a ON (a.attrelid, a.attnum) = (d.adrelid, d.adnum)
            WHERE d.adrelid = {outbox}
              AND (a.attname::text, pg_get_expr(d.adbin, d.adrelid))
                IN (('txid', 'pg_current_xact_id()'), ('bin', {bin_function}::text))) AS has_changed_defaults,
           seqcache AS cache,
           seqincrement AS increment,
           EXISTS (
             SELECT FROM generate_series(1, 4) n
             WHERE {name}.slot('a', n::text) IS DISTINCT FROM hashtextextended('a/' || n, 0) & 255
           ) AS has_changed_slot,
           (SELECT string_agg(name || ' ' || type, ', ')
            FROM (VALUES {COLUMNS}) c (name, type)
            WHERE NOT EXISTS (
              SELECT FROM pg_attribute
              WHERE attrelid = {outbox} AND attname = name AND atttypid = type::regtype
            )) AS changed_columns
         FROM pg_sequence
         WHERE seqrelid = {sequence}"
    )
}

/// Returns the generation of partitions.
///
/// # Errors
/// `Refused` with the first defect.
pub(crate) async fn verify(client: &Client, schema: &str) -> Result<i16, SourceError> {
    let (generation, defects) = inspect(client, schema).await?;

    match defects.first() {
        Some(defect) => Err(refused(format!("schema {schema}: {defect}"))),
        None => Ok(generation),
    }
}

/// Verifies the definition for a lease term, and builds the guard that detects later changes. The fingerprint is read
/// before the verification, so a change between those two steps fails the guard.
pub(crate) async fn pin(client: &Client, schema: &str) -> Result<Layout, SourceError> {
    let fingerprint = fingerprint_sql(schema);
    let read_fingerprint = format!("SELECT {fingerprint}");
    let query = client.query_typed_one(&read_fingerprint, &[]);
    let pinned: i64 = with_timeout(STATEMENT_TIMEOUT, "inspect the outbox table", query).await?.get(0);

    let generation = verify(client, schema).await?;

    // Plain SQL cannot raise an error, but a failed cast quotes its input.
    let guard = format!("OFFSET (CASE WHEN {fingerprint} = {pinned} THEN '0' ELSE '{LAYOUT_CHANGED}' END)::bigint");
    Ok(Layout { generation, guard })
}

/// An expression that changes with the definition, because any change to a catalog row gives it a new `xmin`. Columns 1
/// and 16 are `txid` and `bin`.
fn fingerprint_sql(schema: &str) -> String {
    let outbox = regclass(schema, "outbox");
    let sequence = regclass(schema, "outbox_id_seq");
    let slot_function = regprocedure(schema, "slot(text, text)");

    format!(
        "(SELECT sum(hashtext(version::text))
          FROM (
            SELECT xmin FROM pg_inherits WHERE inhparent = {outbox}
            UNION ALL SELECT xmin FROM pg_attrdef WHERE adrelid = {outbox} AND adnum IN (1, 16)
            UNION ALL SELECT xmin FROM pg_sequence WHERE seqrelid = {sequence}
            UNION ALL SELECT xmin FROM pg_proc WHERE oid = {slot_function}
          ) c (version))"
    )
}

/// Selects the partitions that a server crash would empty.
pub(crate) fn unlogged_partitions_sql(schema: &str) -> String {
    let outbox = regclass(schema, "outbox");

    format!(
        "SELECT c.oid::regclass::text
         FROM pg_inherits i
         JOIN pg_class c ON c.oid = i.inhrelid
         WHERE i.inhparent = {outbox} AND c.relpersistence = 'u'"
    )
}

/// Selects whether the trigger `guard` should protect the outbox and does not. `check` and `repair` also work on older
/// versions, whose migration installs a missing trigger. The trigger is unrelated to `Layout::guard`. In `tgenabled`,
/// 'O' and 'A' are the modes in which a trigger fires in ordinary sessions.
pub(crate) fn guard_missing_sql(schema: &str) -> String {
    let outbox = regclass(schema, "outbox");
    let schema = quote(schema);

    format!(
        "SELECT EXISTS (SELECT FROM {schema}.migration WHERE part = 'outbox' AND version = 10)
           AND EXISTS (
             SELECT FROM pg_partition_tree({outbox})
             WHERE NOT EXISTS (
               SELECT FROM pg_trigger
               WHERE tgrelid = relid AND tgname = 'guard' AND tgenabled IN ('O', 'A')
             )
           )"
    )
}

/// SQL for the id sequence's last value: no id so far is above it, and every later id is. `schema` is already quoted.
///
/// While `nextval` writes its WAL record, the column `last_value` is up to 32 too high. `pg_sequence_last_value` waits
/// for that write, but returns null before the first id. Only then is the column used. `OFFSET 0` makes PostgreSQL read
/// the column before it calls the function, so no `nextval` can have affected it.
pub(crate) fn sequence_value_sql(schema: &str) -> String {
    format!(
        "(SELECT coalesce(pg_sequence_last_value(id_sequence), before_first)
          FROM (SELECT tableoid AS id_sequence, last_value - 1 AS before_first
                FROM {schema}.outbox_id_seq OFFSET 0) unlocked)"
    )
}

#[cfg(test)]
#[cfg(feature = "server-tests")]
mod tests {
    use super::*;
    use postbox_testkit::services::{PgVersion, Postgres};

    #[test]
    fn the_sequence_value_never_decreases_beside_a_writer_full_tier() {
        let value = sequence_value_sql("public");
        let write = "DO $$ BEGIN
            WHILE NOT EXISTS (SELECT FROM finished) LOOP
                PERFORM nextval('outbox_id_seq') FROM generate_series(1, 1000);
            END LOOP; END $$";
        let read = format!(
            "DO $$ DECLARE earlier bigint := 0; later bigint; BEGIN
            WHILE earlier < 1000000 LOOP
                later := {value};
                ASSERT later >= earlier, format('%s after %s', later, earlier);
                earlier := later;
            END LOOP; END $$"
        );
        for version in PgVersion::tested() {
            let server = Postgres::start(version).unwrap();
            let run = |sql: &str| server.execute("postgres", sql);
            run("CREATE SEQUENCE outbox_id_seq START 5; CREATE TABLE finished ()").unwrap();
            assert_eq!(run(&format!("SELECT {value}")).unwrap(), [[Some("4".to_owned())]]);
            std::thread::scope(|scope| {
                scope.spawn(|| run(write).unwrap());
                let outcome = run(&read);
                run("INSERT INTO finished DEFAULT VALUES").unwrap();
                outcome.unwrap();
            });
        }
    }
}
