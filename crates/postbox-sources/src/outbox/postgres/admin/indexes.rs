//! Creates, lists and drops the outbox's search indexes.
//!
//! A partitioned table cannot be indexed concurrently. So the index is declared on the parent alone, built concurrently
//! on each partition, and attached. It becomes valid with the last partition, and an interrupted run can be repeated.

use super::pool::Pool;
use super::session::{header_sql, indexed};
use crate::admin::SearchIndex;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, failed, refused, with_timeout};
use postbox_postgres::internal::session::Session;
use tokio_postgres::Row;
use xxhash_rust::xxh3::xxh3_64;

const ACTION: &str = "change the search index";
/// PostgreSQL would silently truncate a longer name.
const NAME_BYTES_MAX: usize = 63;
/// Writers queue behind a statement that waits for its lock.
const BRIEF_WAIT: &str = "SET lock_timeout = '1500ms'";

pub(super) async fn list(pool: &Pool) -> Result<Vec<SearchIndex>, SourceError> {
    let session = pool.verified().await?;
    let sql = "SELECT c.relname::text FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid \
               WHERE i.indrelid = $1::text::regclass AND i.indisvalid ORDER BY 1";
    let outbox = format!("{}.outbox", quote(&pool.schema));
    let rows = with_timeout(STATEMENT_TIMEOUT, "list the indexes", session.query(sql, &[&outbox])).await?;
    pool.release(session);
    Ok(rows.iter().filter_map(|row| SearchIndex::named(row.get(0))).collect())
}

pub(super) async fn set(pool: &Pool, index: &SearchIndex, exists: bool) -> Result<(), SourceError> {
    if index.name().len() > NAME_BYTES_MAX {
        let limit = NAME_BYTES_MAX - SearchIndex::Header(String::new()).name().len();
        return Err(refused(format!("only a header whose name has at most {limit} characters can be indexed")));
    }
    // The session is not released, because its settings change.
    let change = Change { session: pool.dedicated().await?, schema: quote(&pool.schema), index };
    change.require_owner().await?;
    change.run("SET statement_timeout = 0").await?;
    let partitions = change.partitions().await?;
    if exists { change.create(&partitions).await } else { change.drop(&partitions).await }
}

struct Change<'a> {
    session: Session,
    /// Quoted.
    schema: String,
    index: &'a SearchIndex,
}

/// A partition that has no attached part of the index.
struct Partition {
    table: String,
    index: String,
}

impl Change<'_> {
    async fn run(&self, sql: &str) -> Result<(), SourceError> {
        self.session.batch_execute(sql).await.map_err(|error| failed(ACTION, error))
    }

    async fn query(&self, sql: &str, parameter: String) -> Result<Vec<Row>, SourceError> {
        let outbox = format!("{}.outbox", self.schema);
        self.session.query(sql, &[&outbox, &parameter]).await.map_err(|error| failed(ACTION, error))
    }

    fn parent(&self) -> String {
        format!("{}.{}", self.schema, quote(&self.index.name()))
    }

    async fn require_owner(&self) -> Result<(), SourceError> {
        let sql = "SELECT relowner::regrole::text FROM pg_class WHERE oid = $1::text::regclass AND NOT pg_has_role(relowner, $2)";
        match self.query(sql, "USAGE".into()).await?.first().map(|row| row.get::<_, &str>(0)) {
            Some(owner) => {
                Err(refused(format!("only the outbox's owner can change its indexes; hint: connect as role {owner}")))
            }
            None => Ok(()),
        }
    }

    async fn partitions(&self) -> Result<Vec<Partition>, SourceError> {
        let sql = "SELECT c.relname::text FROM pg_inherits p JOIN pg_class c ON c.oid = p.inhrelid WHERE p.inhparent = $1::text::regclass \
                   AND NOT EXISTS (SELECT FROM pg_index i JOIN pg_inherits a ON a.inhrelid = i.indexrelid \
                   WHERE i.indrelid = c.oid AND a.inhparent = to_regclass($2))";
        let suffix = xxh3_64(self.index.name().as_bytes());
        let partition = |row: &Row| {
            let table: &str = row.get(0);
            Partition { table: quote(table), index: quote(&format!("{table}_search_{suffix:016x}")) }
        };
        Ok(self.query(sql, self.parent()).await?.iter().map(partition).collect())
    }

    async fn create(&self, partitions: &[Partition]) -> Result<(), SourceError> {
        let (schema, name, parent) = (&self.schema, quote(&self.index.name()), self.parent());
        let definition = match self.index {
            SearchIndex::Aggregate => format!("({}, {}, id)", indexed("aggregate_type"), indexed("aggregate_id")),
            SearchIndex::Header(header) => {
                let value = header_sql("headers", header);
                format!("({}, id) WHERE {value} IS NOT NULL", indexed(&value))
            }
        };
        self.run(&format!("{BRIEF_WAIT}; CREATE INDEX IF NOT EXISTS {name} ON ONLY {schema}.outbox {definition}"))
            .await?;
        for Partition { table, index } in partitions {
            // A concurrent build waits for open transactions, and blocks no writer meanwhile.
            self.run("SET lock_timeout = 0").await?;
            self.run(&format!("DROP INDEX CONCURRENTLY IF EXISTS {schema}.{index}")).await?; // from an interrupted run
            self.run(&format!("CREATE INDEX CONCURRENTLY {index} ON {schema}.{table} {definition}")).await?;
            self.run(&format!("{BRIEF_WAIT}; ALTER INDEX {parent} ATTACH PARTITION {schema}.{index}")).await?;
            self.run(&format!("ANALYZE {schema}.{table}")).await?;
        }
        Ok(())
    }

    async fn drop(&self, partitions: &[Partition]) -> Result<(), SourceError> {
        let unattached = partitions.iter().map(|partition| format!(", {}.{}", self.schema, partition.index));
        self.run(&format!("{BRIEF_WAIT}; DROP INDEX IF EXISTS {}{}", self.parent(), String::from_iter(unattached)))
            .await
    }
}
