//! A Kafka consumer that applies each event to your PostgreSQL database once. Implement [`Handler`] and pass it to
//! [`Consumer::run`].
//!
//! The handler's writes and the inbox row that deduplicates the event commit in one transaction. The Kafka offset is
//! committed afterwards. Events with the same key are applied in order, and different keys run concurrently.
//!
//! A failed event is retried with exponential backoff, then stored as a dead letter in `postbox.inbox_dead`. It stays
//! there until you call the SQL function `inbox_retry` or `inbox_discard`. Failures are logged with `tracing`.

mod client;
mod dead_letters;
mod delivery;
mod error;
mod group;
mod key_queues;
mod offsets;
mod session;
mod worker;

pub use delivery::Delivery;
pub use error::{Error, Reject};
pub use postbox_auth::kafka::{AuthError, ClientAuth, MskIamConfig, OidcConfig};
#[doc(hidden)]
pub use session::Session;

use client::{ClientOptions, Tokens};
use group::{Group, Shared};
use postbox::Inbox;
use sqlx::{PgPool, Postgres};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use worker::Worker;

/// The size of the pool for storing, retrying and cleaning up dead letters. Each worker has its own connection besides.
const DEAD_LETTER_CONNECTIONS: u32 = 2;

/// The transaction that a handler writes in. The consumer begins and commits it.
pub type Tx<'c> = sqlx::Transaction<'c, Postgres>;

/// Applies events to your database.
pub trait Handler: Send + Sync + 'static {
    /// Applies one event. Make all changes in `tx`, because the consumer may roll back and retry.
    ///
    /// For an external side effect, such as an email or an API call, pass the event id as the idempotency key. To
    /// publish a follow-up event, call `postbox::publish(tx, ..)`.
    ///
    /// # Errors
    /// Return [`Reject`] to dead-letter the event immediately. Any other error causes a retry after a backoff.
    fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> impl Future<Output = Result<(), Error>> + Send;

    /// Applies a batch of events in order. Override it if one statement can handle several events. If the batch fails,
    /// the consumer retries each event separately.
    ///
    /// # Errors
    /// See [`Handler::apply`].
    fn apply_all(&self, tx: &mut Tx<'_>, events: &[&Delivery]) -> impl Future<Output = Result<(), Error>> + Send {
        async move {
            for event in events {
                self.apply(tx, event).await?;
            }
            Ok(())
        }
    }

    /// Called under [`Gap::Fetch`] when earlier events of the aggregate are missing. Fetch the aggregate's current
    /// state from the service that owns it, store the state in `tx`, and return its `aggregate_seq`.
    ///
    /// # Errors
    /// See [`Handler::apply`]. The default implementation rejects the event.
    fn fetch(&self, tx: &mut Tx<'_>, event: &Delivery) -> impl Future<Output = Result<i64, Error>> + Send {
        let _ = tx;
        let why =
            format!("sequence gap before event {}; hint: implement `Handler::fetch` to use `Gap::Fetch`", event.id);
        async { Err(Reject(why).into()) }
    }
}

/// What to do when an event's `aggregate_seq` shows that earlier events are missing. See [`Consumer::numbered`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// Fail the event, and retry it like any other failed event.
    Refuse,
    /// Wait for the missing events, without a timeout. Do not use this on a topic whose oldest events have expired.
    ///
    /// Later events of the aggregate queue in memory. When they reach [`Consumer::bytes_max`], the consumer stops
    /// reading for all aggregates. After 10 seconds without progress in that state, waiting events count as failed.
    Wait,
    /// Call [`Handler::fetch`] to load the aggregate's current state.
    Fetch,
}

/// Configures and runs a consumer. Every setting has a default.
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
    client: ClientOptions,
    workers: usize,
    batch_max: usize,
    attempts_max: u32,
    backoff: Duration,
    drain_timeout: Duration,
    bytes_max: usize,
    effect_timeout: Duration,
    numbered: Option<Gap>,
    counts: Arc<Counts>,
}

/// The live counters behind [`Figures`].
#[derive(Debug, Default)]
struct Counts {
    applied: AtomicU64,
    duplicates: AtomicU64,
    gaps: AtomicU64,
    retries: AtomicU64,
    dead: AtomicU64,
    lag: AtomicU64,
}

/// Consumer statistics, counted since the [`Consumer`] was created. See [`Consumer::figures`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Figures {
    /// Events that were applied and committed.
    pub applied: u64,
    /// Events that were skipped because they had already been applied.
    pub duplicates: u64,
    /// Attempts that found a sequence gap.
    pub gaps: u64,
    /// Failed attempts, excluding database outages.
    pub retries: u64,
    /// Events that this consumer stored as dead letters. Retrying or discarding them does not lower the count.
    pub dead: u64,
    /// The consumer lag in messages, as librdkafka reports it every 5 seconds.
    pub lag: u64,
}

impl Consumer {
    /// Creates a consumer of `topics`. `brokers` is a comma-separated list of `host:port`. `group` is both the Kafka
    /// consumer group and the consumer name in the inbox.
    pub fn new(brokers: &str, group: &str, topics: &[&str]) -> Consumer {
        Consumer {
            group: group.into(),
            topics: topics.iter().map(|&topic| topic.into()).collect(),
            inbox: Inbox::new(group),
            client: ClientOptions::new(brokers),
            workers: 8,
            batch_max: 100,
            attempts_max: 10,
            backoff: Duration::from_millis(200),
            drain_timeout: Duration::from_secs(20),
            bytes_max: 64 << 20,
            effect_timeout: Duration::from_secs(60),
            numbered: None,
            counts: Arc::default(),
        }
    }

    /// Sets a librdkafka property, such as `security.protocol`. `group.id` and `enable.auto.commit` cannot be
    /// overridden.
    pub fn option(mut self, name: &str, value: &str) -> Consumer {
        self.client.properties.push((name.into(), value.into()));
        self
    }

    /// Authenticates with tokens from an OIDC provider, which are refreshed before they expire. Needs the `kafka-oidc`
    /// feature. `security.protocol` then defaults to `sasl_ssl`.
    ///
    /// ```
    /// use postbox_consumer::{Consumer, OidcConfig};
    ///
    /// let oidc = OidcConfig::new("https://login.example.com/token", "billing").client_secret_file("oidc.secret");
    /// let consumer = Consumer::new("kafka.example.com:9092", "billing", &["order"]).oidc(oidc);
    /// ```
    pub fn oidc(mut self, config: OidcConfig) -> Consumer {
        self.client.tokens = Some(Tokens::Oidc(Box::new(config)));
        self
    }

    /// Authenticates to Amazon MSK with IAM, using the AWS SDK's default credentials. Needs the `kafka-msk-iam`
    /// feature. `security.protocol` then defaults to `sasl_ssl`.
    pub fn msk_iam(mut self, config: MskIamConfig) -> Consumer {
        self.client.tokens = Some(Tokens::MskIam(config));
        self
    }

    /// Replaces the inbox, for example to use a schema other than `postbox`.
    pub fn inbox(mut self, inbox: Inbox) -> Consumer {
        self.inbox = inbox;
        self
    }

    /// Sets the number of concurrent transactions. The default is 8.
    ///
    /// Each worker opens its own connection, with the pool's options but outside the pool's limit. Dead letters use up
    /// to two more connections.
    pub fn workers(mut self, workers: usize) -> Consumer {
        self.workers = workers.max(1);
        self
    }

    /// Sets the maximum number of events per transaction. The default is 100, and 1 disables batching.
    ///
    /// Batches grow while events are queued and the handler is fast. A batch that waits 100 ms for a lock, for example
    /// because different keys update the same rows, is rolled back. Its worker then applies events one at a time for 10
    /// seconds.
    pub fn batch_max(mut self, events: usize) -> Consumer {
        self.batch_max = events.max(1);
        self
    }

    /// Sets the number of failed attempts after which an event becomes a dead letter. The default is 10, which takes up
    /// to about 100 seconds with the default backoff.
    pub fn attempts_max(mut self, attempts: u32) -> Consumer {
        self.attempts_max = attempts.max(1);
        self
    }

    /// Sets the initial retry backoff. The default is 200 ms. It doubles after each failure, up to one minute. The
    /// actual delay is random between zero and the backoff.
    pub fn pause(mut self, pause: Duration) -> Consumer {
        self.backoff = pause;
        self
    }

    /// Sets how long running transactions may take to finish at shutdown or in a rebalance. The default is 20 seconds.
    pub fn drain_timeout(mut self, timeout: Duration) -> Consumer {
        self.drain_timeout = timeout;
        self
    }

    /// Sets the handler timeout. The default is one minute. PostgreSQL cancels a statement that runs longer, and the
    /// consumer aborts a transaction that exceeds the timeout by 5 seconds. Both count as a failed attempt.
    pub fn effect_timeout(mut self, timeout: Duration) -> Consumer {
        self.effect_timeout = timeout;
        self
    }

    /// Limits the memory for events that were read but not yet applied. Reading pauses at the limit. The default is 64
    /// MiB.
    pub fn bytes_max(mut self, bytes: usize) -> Consumer {
        self.bytes_max = bytes;
        self
    }

    /// Applies each aggregate's events strictly in `aggregate_seq` order, and handles missing events as `gap`
    /// specifies. The producer must number events 1, 2, 3, ... Events without a number are applied as they arrive.
    pub fn numbered(mut self, gap: Gap) -> Consumer {
        self.numbered = Some(gap);
        self
    }

    /// Returns the current statistics. To read them while the consumer runs, clone it before calling [`Consumer::run`].
    pub fn figures(&self) -> Figures {
        let load = |count: &AtomicU64| count.load(Relaxed);
        let Counts { applied, duplicates, gaps, retries, dead, lag } = &*self.counts;
        Figures {
            applied: load(applied),
            duplicates: load(duplicates),
            gaps: load(gaps),
            retries: load(retries),
            dead: load(dead),
            lag: load(lag),
        }
    }

    /// Consumes events until `stop` resolves. It then finishes the running transactions and leaves the group, so that
    /// other members take over immediately. During an outage of the database, the brokers or the token provider, it
    /// waits and retries.
    ///
    /// # Errors
    /// Fails at startup if librdkafka rejects a property, the token options are invalid or the inbox is unusable. Fails
    /// later only on a fatal Kafka error, for example when another member uses the same `group.instance.id`.
    pub async fn run(
        self,
        pool: PgPool,
        handler: impl Handler,
        stop: impl Future<Output = ()>,
    ) -> Result<(), RunError> {
        // The application's own connections may carry a leaked transaction, so only the options of its pool are used.
        let pool = session::dedicated_pool(&pool, DEAD_LETTER_CONNECTIONS);
        dead_letters::check_inbox(&pool, &self.inbox).await?;

        let shared = Arc::new(Shared::new(&self));
        let mut group = Group::join(&self, shared.clone())?;

        let worker = Arc::new(Worker { consumer: self, pool, handler, shared: shared.clone() });
        let mut workers = tokio::task::JoinSet::new();
        for _ in 0..worker.consumer.workers {
            let worker = worker.clone();
            workers.spawn(async move { worker.run().await });
        }

        // This task applies the dead letters that an operator retries. A `JoinSet` aborts it if this future is dropped.
        let mut poller = tokio::task::JoinSet::new();
        let poll_worker = worker.clone();
        poller.spawn(async move { poll_worker.poll_dead_letters().await });

        let failure = tokio::select! {
            biased; // a requested stop takes precedence over a failure
            () = stop => None,
            failure = group.failure() => Some(failure),
        };

        poller.shutdown().await; // rolls back a dead letter retry that is in flight
        shared.stop();
        let drained = async { while workers.join_next().await.is_some() {} };
        if tokio::time::timeout(worker.consumer.drain_timeout, drained).await.is_err() {
            tracing::warn!(
                "drain_timeout exceeded, rolling back running transactions; their events will be redelivered"
            );
            workers.shutdown().await;
        }

        // Dropping the group also stops its reader thread, but only `leave` waits for the last commit of the offsets.
        match failure {
            Some(failure) => Err(failure.into()),
            None => {
                group.leave().await;
                Ok(())
            }
        }
    }
}

/// The consumer could not start or continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// librdkafka rejected a property, or reported a fatal error.
    #[error("Kafka: {0}")]
    Kafka(#[from] rdkafka::error::KafkaError),
    /// The inbox is unusable, for example because tables or privileges are missing.
    #[error(transparent)]
    Database(#[from] postbox::DatabaseError),
    /// The options of [`Consumer::oidc`] or [`Consumer::msk_iam`] are invalid, or the build lacks their feature.
    #[error("Kafka authentication: {0}")]
    Auth(#[from] AuthError),
}
