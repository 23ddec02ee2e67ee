//! A worker of the Rust library, on a thread of its own. It adds a row to the table `effect` for each event that it applies.

use super::DeploySite;
use crate::support::harness::until;
use postbox::Event;
use postbox::worker::{Consumer, HandlerError, Order, QueueDatabase, QueuedEvent};
use sqlx::{AssertSqlSafe, Pool, Transaction, raw_sql};
use std::fs::File;
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio::sync::oneshot;
use uuid::Uuid;

/// An application's code for one consumer.
#[derive(Clone)]
pub(super) struct Program {
    pub(super) consumer: String,
    /// The types that it has handlers for. `None` is one handler that never looks at the type.
    pub(super) handlers: Option<Vec<&'static str>>,
    /// The types that it declares. `None` stands for all types.
    pub(super) types: Option<Vec<&'static str>>,
    /// The highest schema version that it has handlers for.
    pub(super) version_max: i32,
    pub(super) policy: Policy,
    /// The workers of one program have the same id. A clone stands for the same program.
    pub(super) process: Uuid,
    /// A service that each handler calls first.
    pub(super) service: Option<Service>,
    /// Whether each handler also publishes a notice.
    pub(super) publishes: bool,
    pub(super) order: Option<Order>,
}

/// The type of the events that handlers publish. The aggregate's id is the consumer, and the payload is the applied event's.
pub(super) const NOTICE: &str = "noticed";

pub(super) type Service = Arc<dyn Fn(&QueuedEvent) -> Result<(), HandlerError> + Send + Sync>;

/// The parts of the retry policy that a program sets.
#[derive(Clone, Copy, Default)]
pub(super) struct Policy {
    attempts_max: Option<u32>,
    dead_blocks: Option<bool>,
}

impl Policy {
    pub(super) fn attempts_max(self, attempts: u32) -> Policy {
        Policy { attempts_max: Some(attempts), ..self }
    }

    pub(super) fn dead_blocks(self, blocks: bool) -> Policy {
        Policy { dead_blocks: Some(blocks), ..self }
    }
}

/// It returns the message of the worker's error.
type WorkerThread = JoinHandle<Result<(), String>>;

fn finish(thread: WorkerThread) -> Result<(), String> {
    until("the worker has finished", || thread.is_finished());
    thread.join().unwrap()
}

/// Dropping it stops it.
pub(super) struct Worker {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<WorkerThread>,
}

/// A consumer is renamed by appending `_`, and a part of a split appends `__` and its own name. The effects and the log stay
/// under the first name.
pub(super) fn first_name(consumer: &str) -> &str {
    let whole = consumer.split_once("__").map_or(consumer, |(whole, _)| whole);
    whole.trim_end_matches('_')
}

impl Program {
    /// Declares the types of its handlers.
    pub(super) fn new(consumer: &str, types: &[&'static str]) -> Program {
        let types = Some(types.to_vec());
        Program {
            consumer: consumer.into(),
            handlers: types.clone(),
            types,
            version_max: 1,
            policy: Policy::default(),
            process: Uuid::now_v7(),
            service: None,
            publishes: false,
            order: None,
        }
    }

    pub(super) fn with_policy(self, change: fn(Policy) -> Policy) -> Program {
        Program { policy: change(self.policy), ..self }
    }

    /// Returns after the worker's first heartbeat.
    pub(super) fn start(&self, site: &DeploySite) -> Worker {
        let name = postbox_testkit::unique_name("worker");
        let (stop, stopped) = oneshot::channel();
        let thread = self.spawn(site, &name, Some(stopped));

        let heartbeat = format!("SELECT 1 FROM postbox.queue_worker WHERE name = '{name}'");
        until("the worker runs", || thread.is_finished() || !site.sql(&heartbeat).is_empty());
        Worker { stop: Some(stop), thread: Some(thread) }
    }

    /// Runs until no event is due, as a scheduled job does.
    #[track_caller]
    pub(super) fn run_once(&self, site: &DeploySite) {
        self.try_run_once(site).unwrap();
    }

    /// Like `run_once`, but returns the message of the error with which the run ends.
    pub(super) fn try_run_once(&self, site: &DeploySite) -> Result<(), String> {
        finish(self.spawn(site, "scheduled", None))
    }

    /// Like `run_once`, for a backlog of this many events. Each hundred of them has a deadline of its own.
    pub(super) fn run_once_through(&self, site: &DeploySite, events: i64) {
        let thread = self.spawn(site, "scheduled", None);

        for applied in (0..events).step_by(100) {
            let has_applied = || site.number("SELECT count(*) FROM effect") >= applied;
            until("the worker has applied more events", || thread.is_finished() || has_applied());
        }
        finish(thread).unwrap();
    }

    fn build<DB: QueueDatabase>(&self, pool: Pool<DB>) -> Consumer<DB> {
        let mut consumer = match &self.types {
            Some(types) => Consumer::new(pool, &self.consumer, types),
            None => Consumer::of_all_types(pool, &self.consumer),
        };

        if let Some(attempts) = self.policy.attempts_max {
            consumer = consumer.attempts_max(attempts);
        }
        if let Some(blocks) = self.policy.dead_blocks {
            consumer = consumer.dead_blocks(blocks);
        }
        if let Some(order) = self.order {
            consumer = consumer.order(order);
        }
        consumer
    }

    fn spawn(&self, site: &DeploySite, name: &str, stopped: Option<oneshot::Receiver<()>>) -> WorkerThread {
        let program = self.clone();
        let name = name.to_owned();
        let url = site.url.clone();
        let schema = site.schema().to_owned();
        let database = site.database.clone();
        let server = site.server;
        let log = File::options().create(true).append(true).open(site.log_file(&self.consumer)).unwrap();

        // The same code is needed for two database types of sqlx.
        macro_rules! work {
            ($database:ty, $outbox:expr) => {{
                let outbox = $outbox;
                let handler = async |tx: &mut Transaction<'_, $database>, event: &QueuedEvent| {
                    let lacks_type =
                        program.handlers.as_ref().is_some_and(|types| !types.contains(&&*event.event_type));
                    if lacks_type || event.schema_version > program.version_max {
                        return Err(HandlerError::unhandled(event));
                    }

                    if let Some(service) = &program.service {
                        service(event)?;
                    }

                    let add_effect = format!(
                        "INSERT INTO effect (consumer, event_type, number) VALUES ('{}', '{}', {})",
                        first_name(&program.consumer),
                        event.event_type,
                        event.json::<i64>()?
                    );
                    raw_sql(AssertSqlSafe(add_effect)).execute(&mut **tx).await?;

                    if program.publishes {
                        let notice = Event::new(&database, &program.consumer, NOTICE).json(&event.json::<i64>()?)?;
                        outbox.publish(tx, &notice).await?;
                    }
                    Ok(())
                };

                let worker = program.build(Pool::<$database>::connect(&url).await.unwrap());
                let worker = worker.schema(&schema).process(program.process.as_u128()).name(&name).concurrency(1);
                let result = match stopped {
                    Some(stopped) => worker.run_until(async { drop(stopped.await) }, handler).await,
                    None => worker.run_until_empty(handler).await,
                };
                result.map_err(|error| error.to_string())
            }};
        }

        std::thread::spawn(move || {
            let _logging =
                tracing::subscriber::set_default(tracing_subscriber::fmt().with_ansi(false).with_writer(log).finish());
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();

            if server.is_postgres() {
                runtime.block_on(async { work!(sqlx::Postgres, postbox::Outbox::new(&schema)) })
            } else {
                runtime.block_on(async { work!(sqlx::MySql, postbox::mysql::Outbox::new(&schema)) })
            }
        })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        drop(self.stop.take());
        let result = self.thread.take().unwrap().join();

        // A second panic during a failing test would abort the process.
        assert!(matches!(result, Ok(Ok(()))) || std::thread::panicking(), "the worker has failed: {result:?}");
    }
}

impl DeploySite {
    pub(super) fn create_effects(&self) {
        self.sql(
            "CREATE TABLE effect (id serial PRIMARY KEY, consumer varchar(20), event_type varchar(20), number int)",
        );
    }

    /// The types of all applied events, in their order.
    pub(super) fn effects(&self) -> String {
        self.sql("SELECT event_type FROM effect ORDER BY id").concat().join(" ")
    }

    #[track_caller]
    pub(super) fn wait_for_effects(&self, types: &str) {
        until(&format!("the effects are {types}"), || self.effects().len() >= types.len());
        assert_eq!(self.effects(), types);
    }

    /// What all workers of a consumer have logged.
    pub(super) fn worker_log(&self, consumer: &str) -> String {
        std::fs::read_to_string(self.log_file(consumer)).unwrap()
    }

    pub(super) fn wait_for_worker_log(&self, consumer: &str, text: &str) -> String {
        until(&format!("a worker logs {text:?}"), || self.worker_log(consumer).contains(text));
        self.worker_log(consumer)
    }

    /// Waits until an event has found no handler, and then lets its time run out.
    pub(super) fn let_events_step_aside(&self) {
        self.wait_for_sql("SELECT 1 FROM postbox.queue WHERE state = 'suspect' AND last_outcome = 'unhandled'", "1");
        self.pass_a_month();
    }

    fn log_file(&self, consumer: &str) -> std::path::PathBuf {
        self.folder.file(&format!("{}.log", first_name(consumer)))
    }
}
