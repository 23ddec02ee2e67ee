//! Runs today's binary on a restored database, as the deployment that follows an upgrade does.

use super::database::Database;
use super::fixture::{Version, adopt_baseline, adopt_outbox};
use crate::support::harness::Folder;
use crate::support::lease;

/// Points a folder's commands to a restored database. The long retention keeps the fixture's old events from expiring.
/// The lease outlasts every deadline, so a test cannot pass by waiting for it to expire.
pub(super) fn connect(folder: Folder, database: &Database) -> Folder {
    folder
        .env("DATABASE_URL", &database.url)
        .env("POSTBOX__SOURCE__SCHEMA", database.schema())
        .env("POSTBOX__SOURCE__RETENTION", "3650d")
        .env(lease::VARIABLE, lease::LONG)
}

/// A real upgrade keeps its tables, so this gives a source's stored state the identity of its restored table.
///
/// On MySQL, that identity is the table's creation time. On PostgreSQL, the outbox's cursor names its cluster and
/// database, and another table's baseline has its object ids.
pub(super) fn adopt(database: &Database, schema: &str, table: &str) {
    let statement = if database.is_mysql {
        format!(
            "UPDATE {schema}.table_lease
             SET baseline = json_replace(baseline, '$.structure.created', (
               SELECT unix_timestamp(create_time)
               FROM information_schema.tables
               WHERE table_schema = '{schema}' AND table_name = '{table}'))"
        )
    } else if table == "outbox" {
        adopt_outbox(schema)
    } else {
        adopt_baseline(schema, &format!("{schema}.{table}"))
    };
    database.sql(&statement);
}

/// Like [`adopt`], for a table in the application's schema. From release 0.6.0 on, the side tables also record where they
/// were written, and a restore would give the pending rows other event ids.
pub(super) fn adopt_existing_table(database: &Database, table: &str) {
    if database.is_mysql {
        adopt(database, database.schema(), table);
        database.sql(
            "UPDATE postbox.table_operation
             SET selection = json_replace(selection, '$.origin.server', NULL, '$.origin.load', (
               SELECT concat(floor(unix_timestamp(create_time)))
               FROM information_schema.tables
               WHERE table_schema = database() AND table_name = 'table_identity'))
             WHERE verb = 'namespace'",
        );
        return;
    }

    database.sql(&adopt_baseline(database.schema(), &format!("public.{table}")));
    database.sql(
        "UPDATE postbox.table_operation
         SET selection = jsonb_set(selection::jsonb, '{origin}', (
           SELECT jsonb_build_object('database', d.oid::text, 'load', m.xmin::text, 'seen_at', 0)
           FROM pg_database d, postbox.migration m
           WHERE datname = current_database() AND part = 'table_source' AND version = 1))
         WHERE verb = 'namespace'",
    );
}

/// Shifts the stored times, as if the fixture had been saved just now. The processes that were running then keep running
/// for the whole test. This precedes the migration, so it depends only on the tables of 0.5.0.
///
/// Returns the shift as an SQL interval.
pub(super) fn move_to_present(version: Version, database: &Database, fixture: &str) -> String {
    let saved_us: i64 = version.read(&format!("{fixture}.time")).trim().parse().unwrap();
    let age_us = jiff::Timestamp::now().as_microsecond() - saved_us;
    let age = format!("INTERVAL '{}' MINUTE", age_us / 60_000_000);
    let day_us = 86_400_000_000_i64;

    database.sql(&format!(
        "UPDATE postbox.queue_declaration
         SET declared_us = declared_us + {age_us},
           first_us = first_us + {age_us},
           live_until_us = live_until_us + {age_us} + CASE WHEN live_until_us > {saved_us} THEN {day_us} ELSE 0 END,
           replaced_us = replaced_us + {age_us},
           lapsed_us = lapsed_us + {age_us};

         UPDATE postbox.queue_worker
         SET seen_at = seen_at + {age} + INTERVAL '1' DAY;

         UPDATE postbox.queue_ignored
         SET ignored_at = ignored_at + {age};

         UPDATE postbox.inbox_horizon
         SET forgotten_until = forgotten_until + {age};

         UPDATE postbox.outbox
         SET created_at = created_at + {age}"
    ));
    age
}

/// The queues must have the ids, lanes, order and content that the release stores for the same events.
pub(super) fn assert_queued_as_released(version: Version, database: &Database, fixture: &str) {
    assert_queued_with_more(version, database, fixture, &[]);
}

/// The same, but these `consumers` may have further events.
pub(super) fn assert_queued_with_more(version: Version, database: &Database, fixture: &str, consumers: &[&str]) {
    // Later versions use the queries of version 4.
    let query = if database.is_mysql { "mysql-queued.sql" } else { "postgres-queued.sql" };
    let mut queued = Vec::from_iter(database.sql(&Version(4).read(query)).iter().map(|row| row.join("\t")));
    let released = version.read(&format!("{fixture}.tsv"));

    queued.retain(|row| released.contains(row) || !consumers.contains(&row.split('\t').next().unwrap()));
    assert_eq!(queued, Vec::from_iter(released.lines()));
}
