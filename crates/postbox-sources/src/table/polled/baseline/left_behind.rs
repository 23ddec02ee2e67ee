//! Looks for unsent rows in relations that no longer belong to the table: the table that a swap has replaced, a detached
//! partition, or a former inheritance child. No query on the table would find them again. Only for PostgreSQL.

use super::super::checkpoint::Checkpoint;
use super::super::closed::ClosedGaps;
use super::{ACTION, accept_sql};
use crate::db::sql::{Connection, Row, join};
use crate::error::refused;
use crate::table::mapping::Mapping;
use crate::table::state::FINISHED;
use postbox_engine::{SourceError, SourceErrorKind};

pub(super) struct Former {
    pub(super) ids: Vec<u32>,
    /// Whether the table still draws its keys from the same sequence, so that those of the old rows stay unique.
    pub(super) keeps_keys: bool,
}

impl Former {
    /// The id, the name and the readability of each relation that was not dropped.
    async fn existing(&self, connection: &Connection) -> Result<Vec<Row>, SourceError> {
        if self.ids.is_empty() {
            return Ok(Vec::new());
        }
        let sql = format!(
            "SELECT c.oid, format('%s.%I', relnamespace::regnamespace, relname),
               (has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(c.oid, 'SELECT'))::int
             FROM unnest('{{{}}}'::oid[]) WITH ORDINALITY former (id, n) JOIN pg_class c ON c.oid = id ORDER BY n",
            join(&self.ids, ",")
        );
        connection.query(ACTION, sql).await
    }

    pub(super) async fn any_exists(&self, connection: &Connection) -> Result<bool, SourceError> {
        Ok(!self.existing(connection).await?.is_empty())
    }

    /// Fails if one of the relations has a row that the stream has not sent. `progress` is that of an event store.
    pub(super) async fn require_sent(
        &self,
        connection: &Connection,
        mapping: &Mapping,
        stream: &str,
        progress: Option<(&Checkpoint, &ClosedGaps)>,
    ) -> Result<(), SourceError> {
        let (table, accept) = (mapping.description.label(), accept_sql(mapping, stream));
        for former in self.existing(connection).await? {
            let name = former.text(1);
            if !former.flag(2) {
                tracing::warn!(%stream, "{name} has left table {table}, and the relay may not read it to look for unsent rows");
                continue;
            }
            let rows = unsent_rows(mapping, stream, &name, progress);
            let problem = match connection.query(ACTION, format!("SELECT count(*) FROM {rows}")).await {
                Ok(count) if count[0].int(0) == 0 => continue,
                Ok(count) => format!(
                    "{} unsent rows are left in {name}; hint: run {}",
                    count[0].int(0),
                    self.move_sql(connection, mapping, former.int(0), &rows).await?
                ),
                Err(error) if error.kind == SourceErrorKind::Refused && !connection.is_closed() => {
                    format!("{name} has other columns, and may have unsent rows; hint: insert those into {table}")
                }
                Err(error) => return Err(error),
            };
            return Err(refused(format!(
                "table {table} was replaced or has lost a child table: {problem}; if no row there is still to be sent, run \
                 {accept}"
            )));
        }
        Ok(())
    }

    /// The statement that moves rows back into the table.
    async fn move_sql(
        &self,
        connection: &Connection,
        mapping: &Mapping,
        from: i64,
        rows: &str,
    ) -> Result<String, SourceError> {
        let common = format!(
            "SELECT attname FROM pg_attribute WHERE attrelid = {}::regclass AND attnum > 0 AND attgenerated = ''
               AND attname IN (SELECT attname FROM pg_attribute WHERE attrelid = {from} AND NOT attisdropped) ORDER BY attnum",
            mapping.dialect.literal(&mapping.name)
        );
        let columns = connection.query(ACTION, common).await?;
        let columns = columns.iter().map(|row| mapping.dialect.identifier(&row.text(0)));
        let columns = join(columns.filter(|name| self.keeps_keys || *name != mapping.key.sql), ", ");
        let (table, key, rows) = (&mapping.name, &mapping.key.sql, rows.replace('\n', ""));
        Ok(format!(
            "WITH moved AS (DELETE FROM {rows} RETURNING *) INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE \
             SELECT {columns} FROM moved ORDER BY {key}"
        ))
    }
}

/// `RELATION WHERE ..` for the rows that are unsent, and of which the table has no copy.
pub(super) fn unsent_rows(
    mapping: &Mapping,
    stream: &str,
    relation: &str,
    progress: Option<(&Checkpoint, &ClosedGaps)>,
) -> String {
    let (key, alias) = (&mapping.key.sql, mapping.dialect.identifier(&mapping.description.name));
    let unsent = match progress {
        None => mapping.marker().map_or("true", |marker| &marker.pending).to_owned(),
        Some((checkpoint, closed)) => format!(
            "({} OR {} OR {key}::text IN (SELECT row_key FROM {} WHERE stream = {} AND replay = 0 AND state NOT IN {FINISHED}))",
            checkpoint.unread_sql(key),
            closed.contains_sql(key),
            mapping.table.side_table("held"),
            mapping.dialect.literal(stream),
        ),
    };
    let digest = if mapping.has_numbered_keys() { mapping.digest_sql() } else { "1".into() };
    let copy = format!("SELECT {digest} FROM {} copied WHERE copied.{key} = {alias}.{key} LIMIT 1", mapping.name);
    format!("{relation} {alias} WHERE {unsent} AND (({copy}) = {digest}) IS NOT TRUE")
}
