//! Copies a consumer's rows to another database, which may be of the other product. A rename copies the same columns.

use crate::database::link::Link;
use crate::database::queue::Queue;
use postbox_db::internal::admin::Progress;
use postbox_db::internal::sql::{Dialect, Row, join};
use postbox_engine::SourceError;
use postbox_engine::failpoint::{self, Failpoint};

const ACTION: &str = "copy the consumer's rows";
const PAGE_ROWS: usize = 5_000;
/// A page becomes one statement, which must fit into MySQL's smallest usual packet.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Uuid,
    Integer,
    Flag,
    Time,
    Text,
    Bytes,
}

/// The columns of a table, apart from `consumer`.
pub(super) struct Table {
    pub(super) name: &'static str,
    /// How many of the first columns tell the consumer's rows apart.
    keys: usize,
    pub(super) columns: &'static [(&'static str, Kind)],
    /// Which of the consumer's rows go along.
    condition: &'static str,
}

const fn table(name: &'static str, keys: usize, columns: &'static [(&'static str, Kind)]) -> Table {
    Table { name, keys, columns, condition: "TRUE" }
}

pub(super) const POLICY: Table = table(
    "queue_consumer",
    0,
    &[
        ("attempts_max", Kind::Integer),
        ("backoff_ms", Kind::Integer),
        ("backoff_max_ms", Kind::Integer),
        ("lease_ms", Kind::Integer),
        ("dead_blocks", Kind::Flag),
        ("rate", Kind::Text),
        ("event_types", Kind::Text),
        ("recognition", Kind::Text),
        ("id_field", Kind::Text),
        ("ids_changed_us", Kind::Integer),
        ("handler_paused_until", Kind::Time),
        ("handler_pause_reason", Kind::Text),
    ],
);

pub(super) const ORDER: Table = table("queue_consumer", 0, &[("is_ordered", Kind::Flag), ("regroup_from", Kind::Uuid)]);

pub(super) const TOTALS: Table = table(
    "queue_receiver",
    0,
    &[("last_id", Kind::Integer), ("received", Kind::Integer), ("duplicates", Kind::Integer), ("topics", Kind::Text)],
);

/// The horizon comes after the ids, some of which may expire while they are copied.
pub(super) const INBOX: [Table; 3] = [
    table("inbox", 1, &[("event_id", Kind::Uuid), ("accepted_at", Kind::Time), ("digest", Kind::Integer)]),
    table("inbox_horizon", 1, &[("forgotten_until", Kind::Time)]),
    table(
        "inbox_position",
        2,
        &[
            ("aggregate_type", Kind::Text),
            ("aggregate_id", Kind::Text),
            ("seq", Kind::Integer),
            ("event_id", Kind::Uuid),
        ],
    ),
];

/// A topic leaves its `stored_in` behind, because the receiver would take the new database for a restored one.
pub(super) const QUEUE: [Table; 5] = [
    table(
        "queue",
        2,
        &[
            ("lane", Kind::Uuid),
            ("id", Kind::Integer),
            ("event_id", Kind::Uuid),
            ("state", Kind::Text),
            ("is_raw", Kind::Flag),
            ("received_at", Kind::Time),
            ("attempts", Kind::Integer),
            ("retry_at", Kind::Time),
            ("aggregate_seq", Kind::Integer),
            ("schema_version", Kind::Integer),
            ("topic", Kind::Text),
            ("event_type", Kind::Text),
            ("aggregate_type", Kind::Text),
            ("aggregate_id", Kind::Text),
            ("content_type", Kind::Text),
            ("headers", Kind::Text),
            ("error", Kind::Text),
            ("payload", Kind::Bytes),
            ("last_outcome", Kind::Text),
            ("conflicts", Kind::Integer),
            ("digest", Kind::Integer),
            ("history", Kind::Text),
            ("discarded_by", Kind::Text),
            ("published_at", Kind::Time),
            ("is_backfill", Kind::Flag),
            ("is_repeat", Kind::Flag),
            ("aggregate_lane", Kind::Uuid),
            ("reason", Kind::Text),
        ],
    ),
    table("queue_ignored", 1, &[("event_id", Kind::Uuid), ("event_type", Kind::Text), ("ignored_at", Kind::Time)]),
    table("queue_position", 1, &[("lane", Kind::Uuid), ("seq", Kind::Integer)]),
    table(
        "queue_topic",
        1,
        &[("topic", Kind::Text), ("revision", Kind::Integer), ("broker", Kind::Text), ("position", Kind::Text)],
    ),
    // The new database has a file of its own.
    Table {
        condition: "kind IN ('worker', 'sql')",
        ..table(
            "queue_declaration",
            1,
            &[
                ("declarer", Kind::Uuid),
                ("kind", Kind::Text),
                ("options", Kind::Text),
                ("declared_us", Kind::Integer),
                ("first_us", Kind::Integer),
                ("live_until_us", Kind::Integer),
                ("replaced_us", Kind::Integer),
            ],
        )
    },
];

impl Table {
    pub(super) fn names(&self) -> String {
        join(self.columns.iter().map(|(name, _)| name), ", ")
    }

    /// The columns have other names in the result, so that `ORDER BY` means those of the table.
    fn select_sql(&self, from: &Queue, consumer: &str) -> String {
        let column = |(name, kind): &(&str, Kind)| {
            let value = match (kind, from.dialect) {
                (Kind::Uuid, _) => from.uuid_text_sql(name),
                (Kind::Flag, _) => from.dialect.flag(name),
                (Kind::Time, Dialect::Postgres) => {
                    format!("to_char({name} AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US')")
                }
                (Kind::Bytes, _) => from.payload_sql().into(),
                (Kind::Time | Kind::Integer | Kind::Text, _) => (*name).into(),
            };
            format!("{value} AS copied_{name}")
        };

        format!(
            "SELECT {columns}
             FROM {schema}.{table}
             WHERE {own_rows} AND {condition}",
            columns = join(self.columns.iter().map(column), ", "),
            schema = from.schema,
            table = self.name,
            own_rows = from.consumers_sql(Some(consumer)),
            condition = self.condition,
        )
    }

    /// A row that `from` has selected, as SQL values for `to`.
    fn values(&self, row: &Row, from: &Queue, to: &Queue) -> Result<Vec<String>, SourceError> {
        let value = |(column, (_, kind)): (usize, &(&str, Kind))| {
            let Some(text) = row.optional_text(column) else { return Ok("NULL".into()) };

            Ok(match (kind, to.dialect) {
                (Kind::Uuid, _) => to.uuid_sql(text.parse().expect("the column holds a UUID")),
                (Kind::Integer, _) => row.int(column)?.to_string(),
                (Kind::Flag, _) => row.flag(column)?.to_string(),
                (Kind::Time, Dialect::Postgres) => to.dialect.literal(&format!("{text}+00")),
                (Kind::Time | Kind::Text, _) => to.dialect.literal(&text),
                (Kind::Bytes, _) => to.dialect.bytes(&from.payload(row, column).unwrap_or_default()),
            })
        };
        self.columns.iter().enumerate().map(value).collect()
    }

    fn key_names(&self) -> String {
        join(self.columns[..self.keys].iter().map(|(name, _)| name), ", ")
    }

    /// The condition for the rows after the one with these values. MySQL uses no index for a comparison of rows.
    fn is_after_sql(&self, values: &[String], dialect: Dialect) -> String {
        match (&self.columns[..self.keys], dialect) {
            ([(first, _), (second, _)], Dialect::MySql) => {
                format!("({first} > {0} OR {first} = {0} AND {second} > {1})", values[0], values[1])
            }
            _ => format!("({}) > ({})", self.key_names(), values[..self.keys].join(", ")),
        }
    }
}

impl Link {
    /// Adds the consumer's rows of one table to `to`, and keeps those that are there. `progress` gets the rows of each page.
    pub(super) async fn copy_rows(
        &self,
        table: &Table,
        consumer: &str,
        to: &Link,
        progress: Progress<'_>,
    ) -> Result<(), SourceError> {
        let name = to.queue.dialect.literal(consumer);
        let mut is_unread = "TRUE".to_owned();
        let mut limit = PAGE_ROWS;

        loop {
            let read_page =
                format!("{} AND {is_unread} ORDER BY {}", table.select_sql(&self.queue, consumer), table.key_names());
            let (rows, is_last) = self.page(ACTION, &read_page, &mut limit, PAGE_ROWS, PAGE_BYTES).await?;
            let Some(last) = rows.last() else { return Ok(()) };

            let values =
                rows.iter().map(|row| table.values(row, &self.queue, &to.queue)).collect::<Result<Vec<_>, _>>()?;
            let add_rows = format!(
                "INSERT INTO {schema}.{table} (consumer, {columns})
                 VALUES {values}
                 {or_keep}",
                schema = to.queue.schema,
                table = table.name,
                columns = table.names(),
                values = join(values.iter().map(|row| format!("({name}, {})", row.join(", "))), ","),
                or_keep = to.or_keep_sql(table.name),
            );
            to.query(ACTION, add_rows).await?;

            failpoint::pass(Failpoint::Acting)?;
            progress(rows.len() as u64);
            if is_last {
                return Ok(());
            }
            is_unread = table.is_after_sql(&table.values(last, &self.queue, &self.queue)?, self.queue.dialect);
        }
    }

    /// The assignments that give the consumer's one row in `to` the values that it has here.
    pub(super) async fn assignments(&self, table: &Table, consumer: &str, to: &Queue) -> Result<String, SourceError> {
        let rows = self.query(ACTION, table.select_sql(&self.queue, consumer)).await?;
        let values = table.values(&rows[0], &self.queue, to)?;

        Ok(join(table.columns.iter().zip(values).map(|((name, _), value)| format!("{name} = {value}")), ", "))
    }
}
