//! Expiry on PostgreSQL and MySQL. It calls the schema's own routines where they exist. Those of the inbox and the
//! requests run as their owner, so the caller needs no privilege on these tables.

use super::timing::{GRACE, SLICE, overdue};
use crate::database::queue::Queue;
use crate::store::new_types::NEW_TYPE_PERIOD;
use postbox::schema::{MYSQL, POSTGRES};
use postbox_db::internal::admin::{Finding, find_part};
use postbox_db::internal::ledger;
use postbox_db::internal::location::Location;
use postbox_db::internal::sql::{Connection, Dialect, Purpose, Row, Server};
use postbox_engine::{SourceError, SourceErrorKind, key_of};
use std::time::{Duration, Instant};

/// The most that one call of `request_expire` deletes on PostgreSQL.
const REQUESTS_PER_CALL: i64 = 1_000;
/// This keeps a statement to some tens of milliseconds.
const ROWS_PER_STATEMENT: usize = 5_000;
/// A batch that a new consumer has just missed is stored for future consumers within this time.
const BATCH_TIME_MAX: Duration = Duration::from_secs(120);
/// PostgreSQL's inbox has no index on its time, so a check reads a sample of this size.
const SAMPLE_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, PartialEq)]
enum Store {
    Applied,
    Discarded,
    Ignored,
    Future,
    Requests,
    Inbox,
}

impl Store {
    fn table(self) -> &'static str {
        match self {
            Store::Applied => "queue_applied",
            Store::Discarded => "queue",
            Store::Ignored => "queue_ignored",
            Store::Future => "queue_future",
            Store::Requests => "request",
            Store::Inbox => "inbox",
        }
    }

    /// The column from which the retention counts.
    fn time(self) -> &'static str {
        match self {
            Store::Applied => "applied_at",
            Store::Discarded => "received_at",
            Store::Ignored => "ignored_at",
            Store::Future => "stored_at",
            Store::Requests => "created_at",
            Store::Inbox => "accepted_at",
        }
    }
}

pub(super) struct Session {
    connection: Connection,
    dialect: Dialect,
    /// The schema's name, quoted.
    schema: String,
    queue: Queue,
    /// The installed stores, apart from those that need a migration.
    stores: Vec<Store>,
    /// Nobody could tell afterwards which ids were deleted from such an inbox.
    has_older_inbox: bool,
}

impl Session {
    pub(super) async fn open(location: &Location) -> Result<Session, SourceError> {
        let server = Server::new(location)?;
        let dialect = server.dialect();
        let connection = Connection::open(&server, Purpose::Admin, Some("UTC")).await?;

        let inbox = installed(&connection, dialect, location, "inbox").await?;
        let requests = installed(&connection, dialect, location, "requests").await?;
        let queue_version = installed(&connection, dialect, location, "queue").await?;

        // An older queue or inbox keeps its rows until it is migrated.
        let queue = Queue::new(location, Vec::new())?;
        let has_queue = queue.require_current("queue", queue_version).is_ok();
        let has_inbox = queue.require_current("inbox", inbox).is_ok();

        let stores = [
            (Store::Applied, has_queue),
            (Store::Discarded, has_queue),
            (Store::Ignored, has_queue),
            (Store::Future, has_queue),
            (Store::Requests, requests > 0),
            (Store::Inbox, has_inbox),
        ];

        Ok(Session {
            connection,
            dialect,
            schema: dialect.identifier(&location.schema),
            queue,
            stores: stores.into_iter().filter_map(|(store, exists)| exists.then_some(store)).collect(),
            has_older_inbox: inbox > 0 && !has_inbox,
        })
    }

    /// Returns whether it has finished, as do the functions for each store.
    pub(super) async fn expire(self) -> Result<bool, SourceError> {
        let is_finished = self.try_lock().await? && Box::pin(self.expire_all()).await?;

        self.connection.close().await;
        Ok(is_finished)
    }

    /// MySQL's deletions cannot skip locked rows, and a procedure outlives a caller that gives up. So only one session
    /// expires at a time there.
    async fn try_lock(&self) -> Result<bool, SourceError> {
        if self.dialect == Dialect::Postgres || self.stores.is_empty() {
            return Ok(true);
        }

        let lock = format!("SELECT get_lock('postbox_expire_{:016x}', 0)", key_of("mysql", &self.schema));
        self.query(lock).await?[0].flag(0)
    }

    async fn expire_all(&self) -> Result<bool, SourceError> {
        let mut is_finished = true;

        for &store in &self.stores {
            match self.expire_store(store).await {
                Ok(is_done) => is_finished &= is_done,
                Err(error) if self.connection.is_closed() => return Err(error),
                // Another process may have the privilege, and `check` reports a store that nobody expires.
                Err(error) => tracing::debug!(table = store.table(), %error, "could not delete expired rows"),
            }
        }
        Ok(is_finished)
    }

    async fn expire_store(&self, store: Store) -> Result<bool, SourceError> {
        match (store, self.dialect) {
            (Store::Inbox, Dialect::Postgres) => self.expire_postgres_inbox().await,
            (Store::Requests, Dialect::Postgres) => self.expire_postgres_requests().await,
            // These procedures commit batch after batch, until nothing is left.
            (Store::Inbox | Store::Requests, Dialect::MySql) => {
                self.query(format!("CALL {}.{}_expire()", self.schema, store.table())).await.map(|_| true)
            }
            (Store::Applied | Store::Discarded | Store::Ignored | Store::Future, _) => {
                self.expire_in_queue(store).await
            }
        }
    }

    async fn expire_postgres_inbox(&self) -> Result<bool, SourceError> {
        let schema = &self.schema;
        let ranges = self.query(format!("SELECT bin, first_page FROM {schema}.inbox_expired_ranges()")).await?;

        let deadline = Instant::now() + SLICE;
        for range in ranges {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            self.query(format!("SELECT {schema}.inbox_expire_range({}, {})", range.int(0)?, range.int(1)?)).await?;
        }
        Ok(true)
    }

    async fn expire_postgres_requests(&self) -> Result<bool, SourceError> {
        // The function returns nothing, and the role may be unable to read the table. Statistics need no privilege.
        let schema = &self.schema;
        let table = self.dialect.literal(&format!("{schema}.request"));
        let count_deleted = format!("SELECT pg_stat_get_xact_tuples_deleted({table}::regclass)");

        let deadline = Instant::now() + SLICE;
        while Instant::now() < deadline {
            let rows =
                self.query(format!("{count_deleted}; SELECT {schema}.request_expire(); {count_deleted}")).await?;
            if rows[2].int(0)? - rows[0].int(0)? < REQUESTS_PER_CALL {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn expire_in_queue(&self, store: Store) -> Result<bool, SourceError> {
        let cutoff = self.cutoff(store, Duration::ZERO).await?;
        let deadline = Instant::now() + SLICE;
        let mut is_finished = true;

        for consumer in self.scopes(store).await? {
            let consumer = consumer.as_deref();

            while self.has_rows_before(store, consumer, &cutoff).await? {
                self.query(match consumer {
                    Some(consumer) => self.expire_consumer_sql(consumer),
                    None => self.expire_oldest_sql(store, &cutoff),
                })
                .await?;

                if Instant::now() >= deadline {
                    is_finished = false;
                    break;
                }
            }
        }
        Ok(is_finished)
    }

    fn expire_consumer_sql(&self, consumer: &str) -> String {
        let schema = &self.schema;
        let name = self.dialect.literal(consumer);
        if self.dialect == Dialect::Postgres {
            return format!("SELECT {schema}.queue_expire({name})");
        }

        let lock = self.queue.lock_receiver_sql(&name);
        let delete_orphans = self.queue.delete_orphans_sql(consumer);
        format!("BEGIN; {lock}; CALL {schema}.queue_expire({name}); {delete_orphans}; COMMIT")
    }

    /// An event stays in `queue_future` while a consumer has yet to inherit it. One that has not started can inherit those
    /// from the hour before its declaration.
    fn is_expired_sql(&self, store: Store, cutoff: &str) -> String {
        let is_old = format!("{} < {cutoff}", store.time());
        if store != Store::Future {
            return is_old;
        }

        format!(
            "{is_old}
             AND NOT EXISTS (
               SELECT 1
               FROM {schema}.queue_unhandled u
               WHERE u.event_type = queue_future.event_type AND u.inherit_through >= queue_future.id)
             AND NOT EXISTS (
               SELECT 1
               FROM {schema}.queue_consumer c
               JOIN {schema}.queue_declaration d ON d.consumer = c.consumer
               WHERE c.is_new AND c.is_subscribed AND d.first_us - {stored_us} BETWEEN -{margin_us} AND {period_us})",
            schema = self.schema,
            stored_us = self.dialect.micros("queue_future.stored_at"),
            margin_us = BATCH_TIME_MAX.as_micros(),
            period_us = NEW_TYPE_PERIOD.as_micros(),
        )
    }

    fn expire_oldest_sql(&self, store: Store, cutoff: &str) -> String {
        let schema = &self.schema;
        let table = store.table();
        let time = store.time();
        let oldest = format!(
            "FROM {schema}.{table}
             WHERE {is_expired}
             ORDER BY {time}
             LIMIT {ROWS_PER_STATEMENT}",
            is_expired = self.is_expired_sql(store, cutoff),
        );

        match self.dialect {
            Dialect::Postgres => format!(
                "DELETE FROM {schema}.{table}
                 WHERE ctid = ANY (ARRAY(SELECT ctid {oldest} FOR UPDATE SKIP LOCKED))"
            ),
            Dialect::MySql => format!("DELETE {oldest}"),
        }
    }

    pub(super) async fn check(self) -> Result<Vec<Finding>, SourceError> {
        let mut findings = Vec::new();

        // An inbox without a queue stops no process, because `accept` works with every version.
        if self.has_older_inbox {
            let problem = format!("the inbox in schema {} needs a migration", self.schema);
            findings.push(
                Finding::warning(problem).with_remedy("run `postbox migrate inbox`, so that relays expire it".into()),
            );
        }

        for &store in &self.stores {
            match Box::pin(self.is_overdue(store)).await {
                Ok(is_overdue) => findings.extend(is_overdue.then(|| overdue(store.table()))),
                Err(error) if error.kind == SourceErrorKind::Refused => findings.extend(self.unreadable(store).await?),
                Err(error) => return Err(error),
            }
        }

        self.connection.close().await;
        Ok(findings)
    }

    async fn is_overdue(&self, store: Store) -> Result<bool, SourceError> {
        let cutoff = self.cutoff(store, GRACE).await?;

        for consumer in self.scopes(store).await? {
            if self.has_rows_before(store, consumer.as_deref(), &cutoff).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A store that this user may not read deserves a warning only if the server does not expire it either.
    async fn unreadable(&self, store: Store) -> Result<Option<Finding>, SourceError> {
        let needs_scheduler = self.dialect == Dialect::MySql && matches!(store, Store::Inbox | Store::Requests);
        if !needs_scheduler || self.query("SELECT @@event_scheduler".into()).await?[0].text(0) == "ON" {
            return Ok(None);
        }

        let schema = &self.schema;
        let table = store.table();
        let account = self.query("SELECT current_user()".into()).await?[0].text(0);
        let (user, host) = account.rsplit_once('@').unwrap_or((&account, "%"));
        let account = format!("{}@{}", self.dialect.literal(user), self.dialect.literal(host));

        Ok(Some(
            Finding::warning(format!(
                "table {table} may never expire: event_scheduler is off, and this user lacks access"
            ))
            .with_remedy(format!(
                "turn event_scheduler on, or run GRANT EXECUTE ON PROCEDURE {schema}.{table}_expire TO {account}; \
                 GRANT EXECUTE ON FUNCTION {schema}.{table}_retention TO {account}; \
                 GRANT SELECT ({time}) ON {schema}.{table} TO {account}",
                time = store.time(),
            )),
        ))
    }

    /// The consumers, if the store's index begins with that column. `None` stands for all of them at once.
    async fn scopes(&self, store: Store) -> Result<Vec<Option<String>>, SourceError> {
        if !matches!(store, Store::Applied | Store::Discarded) {
            return Ok(vec![None]);
        }

        let rows = self.query(format!("SELECT consumer FROM {}.queue_consumer", self.schema)).await?;
        Ok(rows.iter().map(|row| row.optional_string(0)).collect())
    }

    /// The time before which rows have been expired for `grace`, as a constant in SQL.
    async fn cutoff(&self, store: Store, grace: Duration) -> Result<String, SourceError> {
        let function = if store == Store::Requests { "request_retention" } else { "inbox_retention" };
        let retention = match (store, self.dialect) {
            (Store::Applied, _) => "INTERVAL '1' DAY".into(),
            (Store::Future, _) => format!("INTERVAL '{}' MINUTE", NEW_TYPE_PERIOD.as_secs() / 60),
            (_, Dialect::Postgres) => format!("{}.{function}()", self.schema),
            (_, Dialect::MySql) => format!("INTERVAL {}.{function}() DAY", self.schema),
        };

        let rows = self.query(format!("SELECT {}", self.dialect.micros(&format!("(now() - {retention})")))).await?;
        Ok(self.dialect.timestamp(rows[0].micros(0)?.unwrap_or_default() - grace.as_micros() as i64))
    }

    async fn has_rows_before(&self, store: Store, consumer: Option<&str>, cutoff: &str) -> Result<bool, SourceError> {
        let time = store.time();
        let mut conditions = vec![self.is_expired_sql(store, cutoff)];
        conditions.extend(consumer.map(|name| format!("consumer = {}", self.dialect.literal(name))));
        conditions.extend((store == Store::Discarded).then(|| "state = 'discarded'".into()));

        // The order makes the server use the index on the time, where there is one.
        let mut table = format!("{}.{}", self.schema, store.table());
        let mut order = String::new();
        match (store, self.dialect) {
            (Store::Inbox, Dialect::Postgres) => table = sample_sql(&table),
            (Store::Discarded, Dialect::MySql) => {}
            _ => order = format!("ORDER BY {time}"),
        }

        let find_row = format!(
            "SELECT 1
             FROM {table}
             WHERE {conditions}
             {order}
             LIMIT 1",
            conditions = conditions.join(" AND "),
        );
        Ok(!self.query(find_row).await?.is_empty())
    }

    async fn query(&self, sql: String) -> Result<Vec<Row>, SourceError> {
        self.connection.query("look after expired rows", sql).await
    }
}

/// The version of a part. It is 0 if this build cannot work with it, which the part's users report.
async fn installed(
    connection: &Connection,
    dialect: Dialect,
    location: &Location,
    name: &str,
) -> Result<i32, SourceError> {
    let part = find_part(if dialect == Dialect::Postgres { POSTGRES } else { MYSQL }, name)?;
    let applied = connection.applied_migrations(&location.schema, part).await?;

    Ok(ledger::verify(&applied, part, dialect.checksum()).unwrap_or(0))
}

/// Random pages of a partitioned table, or all of a small one.
fn sample_sql(table: &str) -> String {
    format!(
        "{table} TABLESAMPLE SYSTEM ((
           SELECT 100.0 * {SAMPLE_BYTES} / greatest(sum(pg_relation_size(relid)), {SAMPLE_BYTES})
           FROM pg_partition_tree({name})))",
        name = Dialect::Postgres.literal(table),
    )
}
