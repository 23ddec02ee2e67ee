//! The application in `cargo x crash --source`: concurrent transactions that commit late, roll back and use savepoints.
//!
//! Every transaction also records its events in a journal table. The journal therefore lists exactly the committed
//! events, even if a writer never learns the outcome of its COMMIT, or the relay deletes the rows.
//!
//! A `Shape` is the design of the table that gets the events. With the `Wal` shapes, the relay reads the write-ahead log,
//! so a writer may delete its rows at once.

use crate::audit::Seen;
use crate::source_world::{Deployment, Session, Shape, Source};
use crate::{load, tenant_world};
use anyhow::{Result, ensure};
use postbox_engine::Rng;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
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
/// How soon an occasional writer notices the end of the run.
const STOP_INTERVAL: Duration = Duration::from_millis(200);

/// Where the application writes.
pub(super) struct Target {
    pub(super) source: Source,
    pub(super) url: String,
    /// The table for the events.
    pub(super) table: String,
    /// The schema for the aggregates and the journal.
    pub(super) schema: String,
    /// The tenant that each payload names.
    pub(super) tenant: Option<String>,
}

impl Target {
    pub(super) async fn connect(&self) -> Result<Session> {
        Session::connect(self.source.database, &self.url).await
    }

    fn payload(&self, seq: u64) -> String {
        // The payload has 200 bytes, and contains `seq`.
        let payload = load::payload(seq, 200);
        match &self.tenant {
            Some(tenant) => tenant_world::name_in_payload(&payload, tenant),
            None => payload,
        }
    }
}

/// How much the application writes.
#[derive(Clone, Copy)]
pub(super) enum Workload {
    /// These numbers of writers stay connected, and pause for `pace` between transactions.
    Steady { fast: u64, slow: u64, pace: Duration },
    /// One writer connects for each transaction, and then pauses for a random time.
    Occasional { pause_max: Duration },
}

/// State that the writers share.
struct Shared {
    target: Target,
    stop: AtomicBool,
    /// The last sequence number drawn for each aggregate. A rollback does not return its numbers, so a rolled-back
    /// event can never be mistaken for a committed one. Drawing under the aggregate's row lock gives commit order.
    sequences: Vec<AtomicU64>,
    errors: AtomicU64,
    slow_commits: AtomicU64,
}

/// What the writers did.
#[derive(Default)]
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
        let source = deployment.source;
        let url = deployment.url.clone();
        let target = Target { source, url, table: source.table().into(), schema: "app".into(), tenant: None };

        let workload = Workload::Steady { fast: FAST_WRITERS, slow: SLOW_WRITERS, pace: PACE };
        Writers::start_on(target, &mut deployment.session, workload, seed).await
    }

    /// Creates the application's tables through `session`, and starts the writers.
    pub(super) async fn start_on(
        target: Target,
        session: &mut Session,
        workload: Workload,
        seed: u64,
    ) -> Result<Writers> {
        let schema = &target.schema;
        let aggregates = values((0..SLOW_AGGREGATES.end).map(|id| format!("{id}, 0")));
        for statement in [
            format!("CREATE TABLE {schema}.aggregates (id bigint PRIMARY KEY, version bigint NOT NULL)"),
            format!("CREATE TABLE {schema}.journal (aggregate_id bigint, seq bigint, PRIMARY KEY (aggregate_id, seq))"),
            format!("INSERT INTO {schema}.aggregates VALUES {aggregates}"),
        ] {
            session.execute(&statement).await?;
        }

        let shared = Arc::new(Shared {
            target,
            stop: AtomicBool::new(false),
            sequences: (0..SLOW_AGGREGATES.end).map(|_| AtomicU64::new(0)).collect(),
            errors: AtomicU64::new(0),
            slow_commits: AtomicU64::new(0),
        });

        let mut tasks = JoinSet::new();
        let mut seeds = Rng::new(seed);
        match workload {
            Workload::Steady { fast, slow, pace } => {
                for n in 0..fast + slow {
                    tasks.spawn(Writer::connect(&shared, seeds.next(), n < slow).await?.run(pace));
                }
            }
            Workload::Occasional { pause_max } => {
                tasks.spawn(write_occasionally(shared.clone(), seeds, pause_max));
            }
        }
        Ok(Writers { tasks, shared })
    }

    /// Tells the writers to begin no further transaction.
    pub(super) fn signal_stop(&self) {
        self.shared.stop.store(true, Relaxed);
    }

    /// Lets the open transactions finish, and reads the journal.
    pub(super) async fn stop(self, session: &mut Session) -> Result<Written> {
        self.signal_stop();
        let Writers { tasks, shared } = self;
        load::all(tasks).await?;

        // A transaction whose connection broke may still be committing. It holds an aggregate's lock until it ends.
        let Target { source, schema, .. } = &shared.target;
        session.execute(&format!("UPDATE {schema}.aggregates SET version = version + 1")).await?;

        let journal = session.numbers(&format!("SELECT aggregate_id, seq FROM {schema}.journal")).await?;
        let committed = Vec::from_iter(journal.iter().map(|row| event(source.shape, row[0], row[1])));
        let drawn: u64 = shared.sequences.iter().map(|last| last.load(Relaxed)).sum();
        Ok(Written {
            rolled_back: drawn - committed.len() as u64,
            committed,
            slow_commits: shared.slow_commits.load(Relaxed),
            errors: shared.errors.load(Relaxed),
        })
    }
}

async fn write_occasionally(shared: Arc<Shared>, mut random: Rng, pause_max: Duration) -> Result<()> {
    let mut due = Instant::now();

    while !shared.stop.load(Relaxed) {
        if due <= Instant::now() {
            Writer::connect(&shared, random.next(), false).await?.transaction().await?;
            due = Instant::now() + pause_max.mul_f64(random.unit());
        }
        sleep(STOP_INTERVAL).await;
    }
    Ok(())
}

struct Writer {
    session: Session,
    random: Rng,
    slow: bool,
    shared: Arc<Shared>,
}

impl Writer {
    async fn connect(shared: &Arc<Shared>, seed: u64, slow: bool) -> Result<Writer> {
        let session = shared.target.connect().await?;
        Ok(Writer { session, random: Rng::new(seed), slow, shared: shared.clone() })
    }

    async fn run(mut self, pace: Duration) -> Result<()> {
        while !self.shared.stop.load(Relaxed) {
            if let Err(error) = self.transaction().await {
                eprintln!("a writer's transaction failed: {error:#}");
                let errors = self.shared.errors.fetch_add(1, Relaxed) + 1;
                ensure!(errors <= ERRORS_MAX, "more than {ERRORS_MAX} transactions failed; the last error: {error:#}");
                // Closing the old connection ends its transaction. The journal shows the outcome.
                self.session = self.shared.target.connect().await?;
            }
            sleep(pace).await;
        }
        Ok(())
    }

    async fn transaction(&mut self) -> Result<()> {
        let aggregates = if self.slow { SLOW_AGGREGATES } else { FAST_AGGREGATES };
        let key = aggregates.start + self.random.below(aggregates.end - aggregates.start);
        self.session.execute("BEGIN").await?;

        // A delay before the lock makes `created_at` disagree with commit order. In an event store, the writer then
        // owns a position but has no transaction id yet, so no snapshot reveals that the position is in use.
        let delay_first = self.one_in(3);
        let mut position = None;
        if delay_first {
            if self.shared.target.source.shape == Shape::EventStore {
                position = Some(self.session.number("SELECT nextval('app.events_global_position_seq')").await?);
            }
            self.delay().await;
        }

        let schema = &self.shared.target.schema;
        self.session.execute(&format!("UPDATE {schema}.aggregates SET version = version + 1 WHERE id = {key}")).await?;
        if let Some(drawn) = position {
            // Positions must rise within an aggregate, which an event store calls a stream. If another writer has appended
            // meanwhile, this position stays unused.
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
        // One statement in 200 is a burst, and about 30% insert two to five events.
        let count = match self.random.below(200) {
            0 => 1 + self.random.below(BURST_MAX),
            1..60 => 2 + self.random.below(4),
            _ => 1,
        };
        let first = self.shared.sequences[key as usize].fetch_add(count, Relaxed) + 1;
        let sequence = first..first + count;

        let target = &self.shared.target;
        let Target { table, schema, .. } = target;
        let shape = target.source.shape;
        let columns = columns(shape);
        let row_of = |seq| row(shape, event(shape, key, seq), position.filter(|_| seq == first), &target.payload(seq));
        let rows = values(sequence.clone().map(row_of));

        let insert = match shape {
            Shape::WalMessages => format!(
                "SELECT count(pg_logical_emit_message(true, 'outbox', to_json(m)::text)) FROM (VALUES {rows}) m ({columns})"
            ),
            // The DELETE needs no condition, because no row is ever committed, and each writer sees only its own.
            Shape::Wal => format!("INSERT INTO {table} ({columns}) VALUES {rows}; DELETE FROM {table}"),
            _ => format!("INSERT INTO {table} ({columns}) VALUES {rows}"),
        };
        self.session.execute(&insert).await?;

        let entries = values(sequence.map(|seq| format!("{key}, {seq}")));
        self.session.execute(&format!("INSERT INTO {schema}.journal VALUES {entries}")).await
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
/// postbox chooses the id.
fn event(shape: Shape, key: u64, seq: u64) -> Seen {
    // The id depends only on the aggregate and the sequence number, so `stop` can derive it again from the journal.
    let mut random = Rng::new(key << 32 | seq);
    let uuid = u128::from(random.next()) << 64 | u128::from(random.next());
    let has_own_id = matches!(shape, Shape::Sequence | Shape::Timestamp | Shape::Wal);
    Seen { key, seq, event_id: if has_own_id { uuid } else { Seen::ANY_ID } }
}

fn columns(shape: Shape) -> &'static str {
    match shape {
        Shape::Serial | Shape::SerialDeleted | Shape::Outbox | Shape::WalMessages | Shape::WalRetained => {
            "aggregate_type, aggregate_id, event_type, payload"
        }
        // These are the names in Debezium's default outbox table.
        Shape::Wal => "id, aggregatetype, aggregateid, type, payload",
        Shape::Sequence => "event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, payload",
        Shape::Timestamp => "id, aggregate_id, event_type, payload",
        Shape::EventStore => "global_position, stream_id, stream_version, type, data",
    }
}

/// The SQL values for [`columns`].
fn row(shape: Shape, Seen { key, seq, event_id }: Seen, position: Option<u64>, payload: &str) -> String {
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
    format!("{identity}, 'order.changed', '{payload}'")
}

/// Formats the rows of a VALUES list.
fn values(rows: impl Iterator<Item = String>) -> String {
    format!("({})", Vec::from_iter(rows).join("), ("))
}
