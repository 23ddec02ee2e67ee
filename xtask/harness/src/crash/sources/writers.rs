//! The application in `cargo x crash --source`: concurrent transactions that commit late, roll back and use savepoints.
//!
//! Every transaction also records its events in a journal table. The journal therefore lists exactly the committed
//! events, even if a writer never learns the outcome of its COMMIT, or the relay deletes the rows.

use crate::audit::Seen;
use crate::load;
use crate::source_world::{Deployment, Session, Shape, Source};
use anyhow::{Result, ensure};
use postbox_engine::Rng;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

const FAST_WRITERS: u64 = 6;
/// Two slow writers overlap, so that there is almost always an old open transaction.
const SLOW_WRITERS: u64 = 2;
/// Few, so that writers contend for the same aggregates.
const FAST_AGGREGATES: Range<u64> = 0..40;
/// Slow writers have their own aggregates. Otherwise every fast writer would soon wait for a slow one.
const SLOW_AGGREGATES: Range<u64> = 40..48;
/// The pause between one writer's transactions, which leaves CPU for the relays.
const PACE: Duration = Duration::from_millis(5);
/// The most events that one statement inserts: several times the relay's `events_max`.
const BURST_MAX: u64 = 300;
/// A few failed transactions, such as deadlock victims, are only reported. More than this many fail the run.
const ERRORS_MAX: u64 = 10;

/// State that the writers share.
struct Shared {
    stop: AtomicBool,
    /// The last sequence number drawn for each aggregate. A rollback does not return its numbers, so a rolled-back
    /// event can never be mistaken for a committed one. Drawing under the aggregate's row lock gives commit order.
    sequences: Vec<AtomicU64>,
    errors: AtomicU64,
    slow_commits: AtomicU64,
}

/// What the writers did.
pub(super) struct Written {
    pub(super) committed: Vec<Seen>,
    /// Events in transactions or savepoints that were rolled back.
    pub(super) rolled_back: u64,
    /// Committed transactions that stayed open for about two seconds.
    pub(super) slow_commits: u64,
    /// Transactions that failed with an error.
    pub(super) errors: u64,
}

pub(super) struct Writers {
    tasks: JoinSet<Result<()>>,
    shared: Arc<Shared>,
}

impl Writers {
    pub(super) async fn start(deployment: &mut Deployment, seed: u64) -> Result<Writers> {
        let aggregates = values((0..SLOW_AGGREGATES.end).map(|id| format!("{id}, 0")));
        for statement in [
            "CREATE TABLE app.aggregates (id bigint PRIMARY KEY, version bigint NOT NULL)",
            "CREATE TABLE app.journal (aggregate_id bigint, seq bigint, PRIMARY KEY (aggregate_id, seq))",
            &format!("INSERT INTO app.aggregates VALUES {aggregates}"),
        ] {
            deployment.session.execute(statement).await?;
        }
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            sequences: (0..SLOW_AGGREGATES.end).map(|_| AtomicU64::new(0)).collect(),
            errors: AtomicU64::new(0),
            slow_commits: AtomicU64::new(0),
        });
        let (mut tasks, mut seeds) = (JoinSet::new(), Rng::new(seed));
        for n in 0..FAST_WRITERS + SLOW_WRITERS {
            let writer = Writer {
                source: deployment.source,
                session: Session::connect(deployment.source.database, &deployment.url).await?,
                random: Rng::new(seeds.next()),
                slow: n < SLOW_WRITERS,
                shared: shared.clone(),
            };
            tasks.spawn(writer.run(deployment.url.clone()));
        }
        Ok(Writers { tasks, shared })
    }

    /// Lets the open transactions finish, and reads the journal.
    pub(super) async fn stop(self, deployment: &mut Deployment) -> Result<Written> {
        let Writers { tasks, shared } = self;
        shared.stop.store(true, Relaxed);
        load::all(tasks).await?;
        // A transaction whose connection broke may still be committing. It holds an aggregate's lock until it ends.
        deployment.session.execute("UPDATE app.aggregates SET version = version + 1").await?;
        let journal = deployment.session.numbers("SELECT aggregate_id, seq FROM app.journal").await?;
        let committed = Vec::from_iter(journal.iter().map(|row| event(deployment.source.shape, row[0], row[1])));
        let drawn: u64 = shared.sequences.iter().map(|last| last.load(Relaxed)).sum();
        Ok(Written {
            rolled_back: drawn - committed.len() as u64,
            committed,
            slow_commits: shared.slow_commits.load(Relaxed),
            errors: shared.errors.load(Relaxed),
        })
    }
}

struct Writer {
    source: Source,
    session: Session,
    random: Rng,
    slow: bool,
    shared: Arc<Shared>,
}

impl Writer {
    async fn run(mut self, url: String) -> Result<()> {
        while !self.shared.stop.load(Relaxed) {
            if let Err(error) = self.transaction().await {
                eprintln!("a writer's transaction failed: {error:#}");
                let errors = self.shared.errors.fetch_add(1, Relaxed) + 1;
                ensure!(errors <= ERRORS_MAX, "more than {ERRORS_MAX} transactions failed; the last error: {error:#}");
                // Closing the old connection ends its transaction. The journal shows the outcome.
                self.session = Session::connect(self.source.database, &url).await?;
            }
            sleep(PACE).await;
        }
        Ok(())
    }

    async fn transaction(&mut self) -> Result<()> {
        let aggregates = if self.slow { SLOW_AGGREGATES } else { FAST_AGGREGATES };
        let key = aggregates.start + self.random.below(aggregates.end - aggregates.start);
        self.session.execute("BEGIN").await?;
        // A delay before the lock makes `created_at` disagree with commit order. In an event store, the writer then
        // owns a position but has no transaction id yet, so no snapshot reveals that the position is in use.
        let (delay_first, mut position) = (self.one_in(3), None);
        if delay_first {
            if self.source.shape == Shape::EventStore {
                position = Some(self.session.number("SELECT nextval('app.events_global_position_seq')").await?);
            }
            self.delay().await;
        }
        self.session.execute(&format!("UPDATE app.aggregates SET version = version + 1 WHERE id = {key}")).await?;
        if let Some(drawn) = position {
            // Positions must rise within a stream. If another writer has appended meanwhile, this one stays unused.
            let sql = format!("SELECT coalesce(max(global_position), 0) FROM app.events WHERE stream_id = '{key}'");
            position = (self.session.number(&sql).await? < drawn).then_some(drawn);
        }
        let statements = if self.one_in(5) { 2 + self.random.below(3) } else { 1 };
        for _ in 0..statements {
            let savepoint = self.one_in(5);
            if savepoint {
                self.session.execute("SAVEPOINT step").await?;
            }
            self.insert(key, position.take()).await?;
            if savepoint {
                let end = if self.one_in(3) { "ROLLBACK TO SAVEPOINT step" } else { "RELEASE SAVEPOINT step" };
                self.session.execute(end).await?;
            }
        }
        // A delay after the insert lets rows with higher ids commit first.
        if !delay_first && (self.slow || self.one_in(2)) {
            self.delay().await;
        }
        if self.one_in(10) {
            return self.session.execute("ROLLBACK").await;
        }
        self.session.execute("COMMIT").await?;
        self.shared.slow_commits.fetch_add(u64::from(self.slow), Relaxed);
        Ok(())
    }

    /// Inserts one or more events with one statement. The first event takes `position` if there is one.
    async fn insert(&mut self, key: u64, position: Option<u64>) -> Result<()> {
        let count = match self.random.below(200) {
            0 => 1 + self.random.below(BURST_MAX),
            1..60 => 2 + self.random.below(4),
            _ => 1,
        };
        let first = self.shared.sequences[key as usize].fetch_add(count, Relaxed) + 1;
        let (shape, sequence) = (self.source.shape, first..first + count);
        let rows = sequence.clone().map(|seq| row(shape, event(shape, key, seq), position.filter(|_| seq == first)));
        let (table, columns, rows) = (self.source.table(), columns(shape), values(rows));
        let insert = match shape {
            Shape::WalMessages => format!(
                "SELECT count(pg_logical_emit_message(true, 'outbox', to_json(m)::text)) FROM (VALUES {rows}) m ({columns})"
            ),
            Shape::Wal => format!("INSERT INTO {table} ({columns}) VALUES {rows}; DELETE FROM {table}"),
            _ => format!("INSERT INTO {table} ({columns}) VALUES {rows}"),
        };
        self.session.execute(&insert).await?;
        let entries = values(sequence.map(|seq| format!("{key}, {seq}")));
        self.session.execute(&format!("INSERT INTO app.journal VALUES {entries}")).await
    }

    async fn delay(&mut self) {
        let ms = if self.slow { 1_800 + self.random.below(400) } else { self.random.below(30) };
        sleep(Duration::from_millis(ms)).await;
    }

    fn one_in(&mut self, times: u64) -> bool {
        self.random.below(times) == 0
    }
}

/// Identifies an event. If the application supplies UUIDs, the id is pseudorandom and must arrive unchanged. Otherwise
/// postbox chooses the id, and 0 matches any.
fn event(shape: Shape, key: u64, seq: u64) -> Seen {
    let mut random = Rng::new(key << 32 | seq);
    let uuid = u128::from(random.next()) << 64 | u128::from(random.next());
    Seen { key, seq, event_id: if matches!(shape, Shape::Sequence | Shape::Timestamp | Shape::Wal) { uuid } else { 0 } }
}

fn columns(shape: Shape) -> &'static str {
    match shape {
        Shape::Serial | Shape::SerialDeleted | Shape::Outbox | Shape::WalMessages | Shape::WalRetained => {
            "aggregate_type, aggregate_id, event_type, payload"
        }
        Shape::Wal => "id, aggregatetype, aggregateid, type, payload",
        Shape::Sequence => "event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, payload",
        Shape::Timestamp => "id, aggregate_id, event_type, payload",
        Shape::EventStore => "global_position, stream_id, stream_version, type, data",
    }
}

/// The SQL values for [`columns`].
fn row(shape: Shape, Seen { key, seq, event_id }: Seen, position: Option<u64>) -> String {
    let identity = match shape {
        Shape::Serial | Shape::SerialDeleted | Shape::Outbox | Shape::WalMessages | Shape::WalRetained => {
            format!("'order', '{key}'")
        }
        Shape::Wal => format!("'{event_id:032x}', 'order', '{key}'"),
        // The aggregate's UUID ends in its decimal number, which the audit reads from the message key.
        Shape::Sequence => format!("'{event_id:032x}', 'order', '{key:032}', {seq}"),
        Shape::Timestamp => format!("'{event_id:032x}', '{key:032}'"),
        Shape::EventStore => format!("{}, '{key}', {seq}", position.map_or("DEFAULT".into(), |n| n.to_string())),
    };
    format!("{identity}, 'order.changed', '{}'", load::payload(seq, 200))
}

/// Formats the rows of a VALUES list.
fn values(rows: impl Iterator<Item = String>) -> String {
    format!("({})", Vec::from_iter(rows).join("), ("))
}
