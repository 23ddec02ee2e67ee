//! Reads events from Kafka and has their effects in your database, each once: the inbox row and the effect are one transaction, and
//! only what has committed is acknowledged. Events of one key are applied in their order, others beside them. An event that fails is tried
//! again with growing pauses, and is a dead letter at last, in your database, until somebody has it applied or gives it up.

mod apply;
mod dead;
mod delivery;
mod group;
mod keys;
mod offsets;
mod session;
mod trouble;

pub use delivery::Delivery;
#[doc(hidden)]
pub use session::Session;
pub use trouble::{Error, Reject};

use apply::Worker;
use group::{Group, Shared};
use postbox::Inbox;
use sqlx::{PgPool, Postgres};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The transaction that an effect happens in. The consumer begins and commits it.
pub type Tx<'c> = sqlx::Transaction<'c, Postgres>;

/// What an event does to your data.
pub trait Handler: Send + Sync + 'static {
    /// Has the effect of one event, in this transaction alone: it may be rolled back and tried again. What is done elsewhere, as a mail
    /// or a call of another service, must be told the event's id as its idempotency key. To publish, write to the outbox: `postbox::publish(tx, ..)`.
    ///
    /// # Errors
    /// Any: the event comes again after a pause. [`Reject`]: it is a dead letter at once.
    fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> impl Future<Output = Result<(), Error>> + Send;

    /// The same for many events, in their order, where one statement can do more than one of them. If it fails, each is tried alone.
    ///
    /// # Errors
    /// As [`Handler::apply`].
    fn apply_all(&self, tx: &mut Tx<'_>, events: &[&Delivery]) -> impl Future<Output = Result<(), Error>> + Send {
        async move {
            for event in events {
                self.apply(tx, event).await?;
            }
            Ok(())
        }
    }

    /// Under [`Gap::Fetch`]: an event came without those before it. Replaces the aggregate's state by that of its owner, and returns the
    /// `aggregate_seq` that it has.
    ///
    /// # Errors
    /// As [`Handler::apply`].
    fn fetch(&self, tx: &mut Tx<'_>, event: &Delivery) -> impl Future<Output = Result<i64, Error>> + Send {
        let _ = tx;
        let why = format!("event {} came without those before it, and `Handler::fetch` is not there", event.id);
        async { Err(Reject(why).into()) }
    }
}

/// What to do when an event's `aggregate_seq` is not the next one of its aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// It fails, and is tried again as others that fail.
    Refuse,
    /// It waits until the missing ones have come, however long: not for a topic that has lost its begin. Later events of its aggregate wait behind it, and are kept in memory: where they fill it, nothing more
    /// is read, of other aggregates either.
    Wait,
    /// [`Handler::fetch`] gets the aggregate's state from its owner.
    Fetch,
}

/// A consumer and its settings, each with a default.
///
/// ```no_run
/// use postbox_consumer::{Consumer, Delivery, Error, Handler, Tx};
///
/// struct Billing;
///
/// impl Handler for Billing {
///     async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
///         let paid: Paid = event.json()?;
///         sqlx::query("INSERT INTO payments (invoice) VALUES ($1)").bind(paid.invoice).execute(&mut **tx).await?;
///         Ok(())
///     }
/// }
/// # #[derive(serde::Deserialize)] struct Paid { invoice: i64 }
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let pool = sqlx::PgPool::connect("postgres://localhost/billing").await?; // after `postbox migrate inbox`
/// let stop = async { tokio::signal::ctrl_c().await.expect("a handler for Ctrl-C") };
/// Consumer::new("localhost:9092", "billing", &["order"]).run(pool, Billing, stop).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Consumer {
    group: String,
    topics: Vec<String>,
    inbox: Inbox,
    options: Vec<(String, String)>,
    workers: usize,
    batch_max: usize,
    attempts_max: u32,
    pause: Duration,
    drain_timeout: Duration,
    bytes_max: usize,
    effect_timeout: Duration,
    numbered: Option<Gap>,
    counts: Arc<Counts>,
}

/// What became of events since this process began.
#[derive(Debug, Default)]
struct Counts {
    applied: AtomicU64,
    duplicates: AtomicU64,
    gaps: AtomicU64,
    retries: AtomicU64,
    dead: AtomicU64,
    lag: AtomicU64,
}

/// See [`Consumer::figures`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Figures {
    /// Events whose effect has committed.
    pub applied: u64,
    /// Events that had their effect before.
    pub duplicates: u64,
    /// Times that an event came without those before it.
    pub gaps: u64,
    /// Tries that failed for the event's sake.
    pub retries: u64,
    /// Events that are dead letters now.
    pub dead: u64,
    /// Messages that the brokers have and this process has not read, as of some seconds ago.
    pub lag: u64,
}

impl Consumer {
    /// Reads these topics (`host:port,..`) as a member of a consumer group, whose name is also that of the inbox.
    pub fn new(brokers: &str, group: &str, topics: &[&str]) -> Consumer {
        Consumer {
            group: group.into(),
            topics: topics.iter().map(|&topic| topic.into()).collect(),
            inbox: Inbox::new(group),
            options: vec![("bootstrap.servers".into(), brokers.into())],
            workers: 8,
            batch_max: 100,
            attempts_max: 10,
            pause: Duration::from_millis(200),
            drain_timeout: Duration::from_secs(20),
            bytes_max: 64 << 20,
            effect_timeout: Duration::from_secs(60),
            numbered: None,
            counts: Arc::default(),
        }
    }

    /// A setting of librdkafka, such as `security.protocol`.
    pub fn option(mut self, name: &str, value: &str) -> Consumer {
        self.options.push((name.into(), value.into()));
        self
    }

    /// The inbox, where its tables are in another schema than `postbox`.
    pub fn inbox(mut self, inbox: Inbox) -> Consumer {
        self.inbox = inbox;
        self
    }

    /// Transactions at once, each on a connection of its own, made as the pool makes its own and beside them; 8. For dead letters there are two more.
    pub fn workers(mut self, workers: usize) -> Consumer {
        self.workers = workers.max(1);
        self
    }

    /// So many events share a transaction when more are waiting and their effects are quick; 100. With 1, each has its own.
    /// A batch that waits 100 ms for a lock, as where events of different keys change the same rows, is rolled back, and its worker takes
    /// single events for ten seconds.
    pub fn batch_max(mut self, events: usize) -> Consumer {
        self.batch_max = events.max(1);
        self
    }

    /// After so many failures an event is a dead letter; 10, which takes some minutes.
    pub fn attempts_max(mut self, attempts: u32) -> Consumer {
        self.attempts_max = attempts.max(1);
        self
    }

    /// The longest pause after the first failure; it doubles with each, up to a minute. 200 ms.
    pub fn pause(mut self, pause: Duration) -> Consumer {
        self.pause = pause;
        self
    }

    /// How long effects that have begun may take when the consumer stops, or gives partitions to another; 20 s.
    pub fn drain_timeout(mut self, timeout: Duration) -> Consumer {
        self.drain_timeout = timeout;
        self
    }

    /// A transaction that takes longer is given up, and counts as failed; a minute.
    pub fn effect_timeout(mut self, timeout: Duration) -> Consumer {
        self.effect_timeout = timeout;
        self
    }

    /// Events in memory that were read and are not applied, so many bytes of them at most; 64 MiB. Then it reads no more.
    pub fn bytes_max(mut self, bytes: usize) -> Consumer {
        self.bytes_max = bytes;
        self
    }

    /// For effects that add up and need every event in its order: by `aggregate_seq`, which must count 1, 2, 3, .. Events without one are
    /// applied as they come.
    pub fn numbered(mut self, gap: Gap) -> Consumer {
        self.numbered = Some(gap);
        self
    }

    /// How it does, also while it runs: through a clone made before.
    pub fn figures(&self) -> Figures {
        let of = |count: &AtomicU64| count.load(Relaxed);
        let Counts { applied, duplicates, gaps, retries, dead, lag } = &*self.counts;
        Figures {
            applied: of(applied),
            duplicates: of(duplicates),
            gaps: of(gaps),
            retries: of(retries),
            dead: of(dead),
            lag: of(lag),
        }
    }

    /// Works until `stop` resolves: then what has begun is finished, and the group's others go on at once. While database or brokers are
    /// away it waits for them.
    ///
    /// # Errors
    /// A setting that librdkafka refuses; a database without the inbox; later what no waiting mends, as another member with its
    /// `group.instance.id`.
    pub async fn run(
        self,
        pool: PgPool,
        handler: impl Handler,
        stop: impl Future<Output = ()>,
    ) -> Result<(), RunError> {
        let pool = session::own(&pool, 2);
        dead::check(&pool, &self.inbox).await?;
        let shared = Arc::new(Shared::new(&self));
        let mut group = Group::join(&self, shared.clone())?;
        let worker = Arc::new(Worker { consumer: self, pool, handler, shared: shared.clone() });
        let mut workers = tokio::task::JoinSet::new();
        for _ in 0..worker.consumer.workers {
            let worker = worker.clone();
            workers.spawn(async move { worker.run().await });
        }
        let (mut letters, theirs) = (tokio::task::JoinSet::new(), worker.clone());
        letters.spawn(async move { theirs.again().await });
        let failure = tokio::select! {
            biased; // who is stopped is well
            () = stop => None,
            failure = group.failure() => Some(failure),
        };
        letters.shutdown().await; // what it had in hand is rolled back
        shared.stop();
        let drained = async { while workers.join_next().await.is_some() {} };
        if tokio::time::timeout(worker.consumer.drain_timeout, drained).await.is_err() {
            tracing::warn!("effects that took longer than drain_timeout are rolled back; their events come again");
            workers.shutdown().await;
        }
        match failure {
            Some(failure) => Err(failure.into()),
            None => {
                group.leave().await;
                Ok(())
            }
        }
    }
}

/// Why a consumer does not run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// librdkafka refuses a setting, or brokers this member.
    #[error("Kafka: {0}")]
    Kafka(#[from] rdkafka::error::KafkaError),
    /// The database refuses the inbox, and says what mends it.
    #[error(transparent)]
    Database(#[from] postbox::DatabaseError),
}
