//! Reads rows that exist in the user's table, in the form that they have in the WAL: for a new stream, after a lost slot,
//! and for a replay.

use super::decode::{Change, Content, Outbox};
use super::pgoutput::Relation;
use crate::admin::acts::Moment;
use crate::db::sql::{ColumnKind, Connection, Purpose, Row, join};
use crate::error::refused;
use crate::table::mapping::{Guarantee, Mapping};
use crate::table::rows::decode_hex;
use bytes::Bytes;
use postbox_engine::{HeldId, SourceError};
use std::sync::Arc;

const ACTION: &str = "read the existing rows";
const ROWS_MAX: usize = 2_000;
/// One fetch aims at this size, judging by the rows of the one before.
const BYTES: usize = 2 << 20;

/// A cursor with a connection of its own.
pub(crate) struct Scan {
    connection: Connection,
    relation: Arc<Relation>,
    /// Whether the values are selected as bytes, because they may not be convertible to UTF-8.
    is_hex: bool,
    rows: usize,
    /// The server's time when the scan began.
    now: i64,
}

/// The condition for the rows that a stream sends before it reads the WAL.
///
/// # Errors
/// `since` is set, but the table does not show the age of its rows.
pub(crate) fn existing_rows(outbox: &Mapping, since: Option<Moment>, now: i64) -> Result<String, SourceError> {
    let pending = outbox.marker().map_or("true", |marker| &marker.pending);
    match (since, &outbox.fields.created_at) {
        (None, _) => Ok(pending.into()),
        (Some(Moment::Ago(age)), _) if age.is_zero() => Ok("false".into()),
        (Some(since), Some(time)) => {
            Ok(format!("{pending} AND {} >= {}", time.sql, outbox.dialect.timestamp(since.micros(now))))
        }
        (Some(_), None) => Err(refused(format!(
            "table {} has no created_at, so its rows cannot be selected by age; hint: set created_at or pending in \
             [source.wal], or send all rows or none",
            outbox.description.label()
        ))),
    }
}

/// The `ORDER BY` list that comes closest to the commit order.
pub(crate) fn oldest_first(outbox: &Mapping) -> String {
    let has_no_order = outbox.order.guarantee == Guarantee::Approximate
        && outbox.fields.created_at.is_none()
        && outbox.key.kind != ColumnKind::Integer;
    if has_no_order { "age(xmin) DESC, cmin::text::bigint, ctid".into() } else { outbox.replay_order() }
}

impl Scan {
    /// `selection` follows the table's name. `snapshot` names an exported snapshot.
    pub(crate) async fn open(outbox: &Outbox, snapshot: Option<&str>, selection: &str) -> Result<Scan, SourceError> {
        let (mapping, dialect) = (&outbox.mapping, outbox.mapping.dialect);
        let connection = mapping.table.connect(Purpose::Admin).await?;
        let now = connection.now().await?;
        // The session's zone is that of the table's zoneless times, but the WAL has other times in UTC.
        let columns = outbox.relation.columns.iter().enumerate().map(|(n, attribute)| {
            let name = dialect.identifier(&attribute.name);
            let value = match mapping.description.column(&attribute.name).map_or("", |column| &column.type_name) {
                type_name if type_name.starts_with("timestamp") && type_name.ends_with("with time zone") => {
                    format!("regexp_replace(({name} AT TIME ZONE 'UTC')::text, '([0-9])( BC)?$', '\\1+00\\2')")
                }
                _ => name,
            };
            if outbox.encoding.is_utf8() {
                return format!("{value} AS postbox_{n}");
            }
            // Unlike a cast, concat() gives the same text as the WAL.
            let bytes = outbox.encoding.stored_bytes_sql(&format!("concat({value})"));
            format!("CASE WHEN num_nulls({value}) = 0 THEN {bytes} END AS postbox_{n}")
        });
        let import = snapshot.map(|name| format!("SET TRANSACTION SNAPSHOT {};", dialect.literal(name)));
        let sql = format!(
            "SET DateStyle = ISO; SET IntervalStyle = postgres; SET idle_in_transaction_session_timeout = '10min'; COMMIT;
             BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {} DECLARE existing NO SCROLL CURSOR FOR SELECT {} FROM {} {selection}",
            import.unwrap_or_default(),
            join(columns, ", "),
            mapping.name,
        );
        connection.query(ACTION, sql).await?;
        Ok(Scan { connection, relation: outbox.relation.clone(), is_hex: !outbox.encoding.is_utf8(), rows: 8, now })
    }

    /// The next rows, or none at the end. `identify` gives each its id and the key of its copy.
    pub(crate) async fn next(
        &mut self,
        mut identify: impl FnMut() -> (HeldId, String),
    ) -> Result<Vec<Change>, SourceError> {
        let rows = self.connection.query(ACTION, format!("FETCH {} FROM existing", self.rows)).await?;
        let bytes: usize = rows.iter().map(Row::bytes).sum();
        self.rows = (BYTES * rows.len() / bytes.max(1)).clamp(1, ROWS_MAX.min(8 * self.rows));
        let change = |row: &Row| {
            let stored =
                |text: String| if self.is_hex { decode_hex(text.as_bytes()).into() } else { Bytes::from(text) };
            let value = |n| row.optional_string(n).map(stored);
            let values = (0..self.relation.columns.len()).map(value).collect();
            let ((id, key), content) = (identify(), Content::Row { relation: self.relation.clone(), values });
            Change { id, key, committed_at: self.now, xid: None, read_at: self.now, content }
        };
        Ok(rows.iter().map(change).collect())
    }
}
