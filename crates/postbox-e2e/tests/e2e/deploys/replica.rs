//! One replica of a service: a relay, and a worker for each of its consumers.
//!
//! A worker declares its consumer by storing its name and event types in the database, so that relays fill its queue.

use super::DeploySite;
use crate::support::harness::{Running, until};
use postbox::worker::{Declaration, HandlerError, QueuedEvent};
use sqlx::{AssertSqlSafe, Pool, Transaction, raw_sql};
use std::collections::BTreeMap;
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// How a relay is configured: without a file, with a file whose sink is the queue, or with one whose sink is a broker.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Setup {
    NoFile,
    File,
    Broker,
}

/// One version of the service, as it is deployed.
#[derive(Clone, Debug)]
pub(super) struct Release {
    pub(super) setup: Setup,
    /// Each consumer, with the event types that it has handlers for.
    pub(super) consumers: BTreeMap<String, Vec<&'static str>>,
}

pub(super) struct Replica {
    pub(super) release: Release,
    /// A unique name, which its relay also has.
    pub(super) name: String,
    relay: Running,
    _workers: Vec<Worker>,
}

impl Replica {
    /// Returns once its workers have declared their consumers. A relay without a file may be refused, and exit.
    pub(super) fn start(site: &DeploySite, release: &Release) -> Replica {
        let keys =
            Vec::from_iter(release.consumers.iter().map(|(name, types)| (name, format!("event_types = {types:?}"))));
        let tables = Vec::from_iter(keys.iter().map(|(name, keys)| (name.as_str(), keys.as_str())));

        let mut command = site.folder.command(&["relay"]);
        match release.setup {
            Setup::NoFile => &mut command,
            Setup::File => command.args(["--config", &site.queue_file(&tables)]),
            Setup::Broker => command.args(["--config", &site.broker_file(&tables)]),
        };

        let name = postbox_testkit::unique_name("replica");
        let relay = site.folder.spawn(command.env("POSTBOX__RELAY__NAME", &name).env("POSTBOX__HTTP__LISTEN", "off"));
        let workers = release.consumers.iter().map(|(name, types)| Worker::start(site, name, types.clone())).collect();

        relay.stderr.wait_for("relay: stream main");
        Replica { release: release.clone(), name, relay, _workers: workers }
    }

    /// Stops the relay gracefully. Dropping a replica kills its relay instead.
    pub(super) fn stop(mut self) {
        if !self.relay.has_exited() {
            self.relay.signal("TERM");
            self.relay.wait();
        }
        println!("{}:\n{}", self.name, self.relay.stderr.text());
    }

    pub(super) fn has_relay(&mut self) -> bool {
        !self.relay.has_exited()
    }
}

/// Declares its types, and adds a row to the table `effect` for each event. Dropping it stops it.
pub(super) struct Worker(Option<WorkerThread>);

struct WorkerThread {
    /// The worker stops once this is dropped.
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Worker {
    pub(super) fn start(site: &DeploySite, consumer: &str, types: Vec<&'static str>) -> Worker {
        // Other replicas may have declared the consumer already, so only a later time shows this worker's declaration.
        let last_declared = format!(
            "SELECT coalesce(max(declared_us), 0)
             FROM postbox.queue_declaration
             WHERE consumer = '{consumer}' AND kind = 'worker'"
        );
        let declared_at = || site.sql(&last_declared)[0][0].parse::<i64>().unwrap();
        let before = declared_at();

        let (stop, stopped) = oneshot::channel();
        let url = site.url.clone();
        let schema = site.schema().to_owned();
        let name = consumer.to_owned();
        let server = site.server;

        // The same code is needed for two database types of sqlx.
        macro_rules! work {
            ($database:ty) => {{
                let handler = async |tx: &mut Transaction<'_, $database>, event: &QueuedEvent| {
                    if !types.contains(&&*event.event_type) {
                        // During a deploy, the queue may have types that only another release handles.
                        return Err(HandlerError::unhandled(event));
                    }
                    let sql =
                        format!("INSERT INTO effect (consumer, number) VALUES ('{name}', {})", event.json::<i64>()?);
                    raw_sql(AssertSqlSafe(sql)).execute(&mut **tx).await?;
                    Ok(())
                };

                let worker = postbox::worker::Worker::new(Pool::<$database>::connect(&url).await.unwrap(), &name);
                let worker = worker.schema(&schema).concurrency(1).declare(Declaration::types(types.clone()));
                worker.run(async { drop(stopped.await) }, handler).await.unwrap();
            }};
        }
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            if server.is_postgres() {
                runtime.block_on(async { work!(sqlx::Postgres) })
            } else {
                runtime.block_on(async { work!(sqlx::MySql) })
            }
        });

        until("the worker has declared its consumer", || declared_at() > before);
        Worker(Some(WorkerThread { stop, thread }))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let WorkerThread { stop, thread } = self.0.take().unwrap();
        drop(stop);
        // A second panic during a failing test would abort the process.
        assert!(thread.join().is_ok() || std::thread::panicking());
    }
}

impl DeploySite {
    pub(super) fn create_effects(&self) {
        self.sql("CREATE TABLE effect (id serial PRIMARY KEY, consumer varchar(20), number int)");
    }
}
