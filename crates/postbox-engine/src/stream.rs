//! Runs one stream in one process, with a [`Relay`] for each shard that [`View::share`] assigns to the process.
//!
//! A shard moves by stopping cleanly in one process and starting in another. The other shards keep running.
//!
//! A *stream* delivers one outbox to one sink, and a *shard* is a subset of its aggregates. `planted::is` is false except in
//! tests that switch on a deliberate bug.

use crate::outage_log::OutageLog;
use crate::planted::{self, Bug};
use crate::relay::{SHUTDOWN_TIMEOUT, STAND_BY_POLL};
use crate::share::{Closed, View};
use crate::telemetry::StreamCounters;
use crate::turn::TurnOptions;
use crate::{
    ClaimLimit, Observer, Relay, RelayOptions, Rng, Route, Sink, Source, SourceError, SourceErrorKind, Stopped,
    Throttle,
};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

/// One process's membership in the group of relays that serve a stream.
pub trait Group: Send + Sync + 'static {
    /// The source type for a shard.
    type Source: Source;

    /// Sends this relay's heartbeat, and returns the live relays and the shards that they own.
    fn look(&self) -> impl Future<Output = Result<View, SourceError>> + Send;

    /// Creates the source for `shard` out of `shards`. `hand` is the most that its relay claims at a time.
    fn source(&self, shard: u16, shards: u16, hand: ClaimLimit) -> Self::Source;

    /// Wraps the future of a shard's relay. The simulator uses this to suspend all relays of a process together.
    fn run<F: Future + Send + 'static>(&self, relay: F) -> impl Future<Output = F::Output> + Send + 'static {
        relay
    }

    /// Leaves the group, so that the other relays need not wait for this relay's heartbeat to expire.
    fn leave(&self) -> impl Future<Output = ()> + Send;
}

/// Serves this process's share of a stream's shards.
pub struct Stream<G, K> {
    group: G,
    sink: Arc<K>,
    route: Route,
    options: RelayOptions,
    throttle: Throttle,
    counters: Arc<StreamCounters>,
    observer: Option<Arc<dyn Observer>>,
    /// Set if the stream runs for one turn of a tenant, and so stops while its process continues.
    pub(crate) turn: Option<TurnOptions>,
}

/// A shard whose relay is running in this process.
struct RunningShard {
    /// The stream's shard count when the relay started.
    shards: u16,
    /// Dropping the sender stops the relay cleanly.
    stop: Option<oneshot::Sender<()>>,
}

/// A shard, and how its relay ended.
type Ended = (u16, Result<Stopped, SourceError>);

impl<G: Group, K: Sink> Stream<G, K> {
    /// Creates a stream. It does nothing until [`Stream::run`] is called. `events_max` and `bytes_max` in `options` are
    /// divided among all shards.
    pub fn new(group: G, sink: Arc<K>, route: Route, options: RelayOptions) -> Stream<G, K> {
        Stream {
            group,
            sink,
            route,
            options,
            throttle: Throttle::default(),
            counters: Arc::default(),
            observer: None,
            turn: None,
        }
    }

    /// Limits the stream's concurrent sends and its rate. The limits are divided among all shards.
    pub fn with_throttle(self, throttle: Throttle) -> Stream<G, K> {
        Stream { throttle, ..self }
    }

    /// Reports the outcome of each delivery to `observer`.
    pub fn with_observer(self, observer: Arc<dyn Observer>) -> Stream<G, K> {
        Stream { observer: Some(observer), ..self }
    }

    /// The stream's counters, which remain readable after it stops.
    pub fn counters(&self) -> Arc<StreamCounters> {
        self.counters.clone()
    }

    /// Runs until `stop` resolves, then drains all shards and releases their leases. Retries through outages.
    ///
    /// # Errors
    /// Returns a source error of kind `Refused` that occurs at startup, or in a relay that began at startup. The stream can
    /// be run again once an operator has fixed the cause.
    pub async fn run(&self, stop: impl Future<Output = ()> + Send) -> Result<Stopped, SourceError> {
        self.counters.set_refused(None);
        let outcome = self.supervise(stop).await;
        self.counters.set_refused(outcome.as_ref().err());
        outcome
    }

    /// Polls the group and rebalances until `stop` resolves or a relay fails.
    async fn supervise(&self, stop: impl Future<Output = ()> + Send) -> Result<Stopped, SourceError> {
        let mut stop = pin!(stop);
        let mut rng = Rng::new(self.options.seed);
        let mut running = BTreeMap::new();
        let mut relays = JoinSet::new();
        let mut successful_polls = 0u64;
        let mut failures = 0;
        let mut outage_log = OutageLog::default();
        let mut poll_at = Instant::now();
        let mut outcome = Ok(Stopped::Clean);

        loop {
            tokio::select! {
                biased; // a stop signal takes priority
                () = &mut stop => break,
                Some(ended) = relays.join_next() => {
                    let (shard, ended) = resume_panic(ended);
                    running.remove(&shard);
                    match ended {
                        Ok(Stopped::Abandoned { in_flight }) => tracing::warn!(
                            stream = %self.options.stream, shard, in_flight,
                            "a shard moved with events still in flight, which may be sent twice"
                        ),
                        Ok(_) => {}
                        Err(error) => {
                            outcome = Err(error);
                            break;
                        }
                    }
                }
                view = async { sleep_until(poll_at).await; self.group.look().await } => match view {
                    Ok(view) => {
                        successful_polls += 1;
                        failures = 0;
                        outage_log.recovered();

                        // A relay that starts after the first poll treats `Refused` as an outage: the stream has already
                        // worked, so the error may be transient.
                        let retry_refused = successful_polls > 1;
                        self.rebalance(&view, retry_refused, &mut running, &mut relays);
                        poll_at = Instant::now() + poll_interval(&view);
                    }
                    Err(error) => {
                        self.counters.failed(&error);
                        if error.kind == SourceErrorKind::Refused && successful_polls == 0 {
                            return Err(error);
                        }

                        failures += 1;
                        if running.is_empty() && let Some(error) = outage_log.text_for(&error) {
                            tracing::warn!(stream = %self.options.stream, %error, "source unavailable");
                        } // otherwise the shards' relays log the outage
                        poll_at = Instant::now() + self.options.retry.outage_pause(failures, &mut rng);
                    }
                },
            }
        }

        running.clear(); // stops every relay
        self.drain_and_leave(relays, outcome).await
    }

    /// Waits for the stopping relays, and returns the worst of their results and `outcome`.
    async fn drain_and_leave(
        &self,
        mut relays: JoinSet<Ended>,
        mut outcome: Result<Stopped, SourceError>,
    ) -> Result<Stopped, SourceError> {
        let drained = async {
            while let Some(ended) = relays.join_next().await {
                let (_, ended) = resume_panic(ended);
                outcome = outcome.and_then(|before| ended.map(|ended| before.and(ended)));
            }
            outcome
        };

        // Leave while draining, so that other relays take over each shard without waiting for the slowest.
        let leaving = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.group.leave()); // on failure, the heartbeat expires
        let (outcome, _) = tokio::join!(drained, leaving);
        outcome
    }

    /// Starts and stops relays to match this process's share of the shards.
    fn rebalance(
        &self,
        view: &View,
        retry_refused: bool,
        running: &mut BTreeMap<u16, RunningShard>,
        relays: &mut JoinSet<Ended>,
    ) {
        let has_changed = self.counters.set_closed(view.closed);
        let is_halted = view.closed == Some(Closed::Halted);
        if has_changed && is_halted {
            tracing::warn!(
                stream = %self.options.stream,
                "stream halted: an event is dead; hint: resume with `postbox events retry` or `postbox events discard`"
            );
        }
        if is_halted && planted::is(Bug::HaltIgnored) {
            return;
        }

        self.sink.prepare(); // even without a shard, because this process may have to take over

        // A closed stream, which is halted or being resharded, has no `owners`. Its share is empty, so all relays stop.
        let shards = u16::try_from(view.owners.len()).expect("the shard count fits in u16");
        let share = view.share();
        for (shard, relay) in running.iter_mut() {
            // With another shard count, the same shard number stands for other aggregates.
            if relay.shards != shards || !share.contains(shard) {
                relay.stop = None;
            }
        }

        for shard in share {
            // A shard that is still stopping restarts at a later poll, if it is still assigned here.
            running.entry(shard).or_insert_with(|| {
                let (stop, stopped) = oneshot::channel::<()>();
                let relay = self.relay(shard, shards, retry_refused);
                relays.spawn(self.group.run(async move {
                    let stopped = async { drop(stopped.await) }; // an error means that `stop` was dropped
                    (shard, relay.run(stopped).await)
                }));
                RunningShard { shards, stop: Some(stop) }
            });
        }
    }

    /// Creates a shard's relay, with its part of the stream's limits.
    fn relay(&self, shard: u16, shards: u16, retry_refused: bool) -> Relay<G::Source, K> {
        let RelayOptions { ref stream, events_max, bytes_max, seed, .. } = self.options;
        let options = RelayOptions {
            stream: if shards == 1 { stream.clone() } else { format!("{stream}/{shard}").into() },
            events_max: (events_max / usize::from(shards)).max(1),
            bytes_max: (bytes_max / usize::from(shards)).max(1),
            // Each shard gets its own jitter for backoffs.
            seed: seed.wrapping_add(shard.into()),
            ..self.options.clone()
        };

        let source = Arc::new(self.group.source(shard, shards, options.hand()));
        let mut relay = Relay::new(source, self.sink.clone(), self.route.clone(), options)
            .with_throttle(self.throttle.divided(shards));
        relay.counters = self.counters.shard(shard);
        relay.retry_refused = retry_refused;
        relay.observer = self.observer.clone();
        relay.turn = self.turn.clone();
        relay
    }
}

/// The result of a relay's task. A panic in the task continues in the caller.
fn resume_panic(joined: Result<Ended, JoinError>) -> Ended {
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

/// The poll interval of a stream's only relay. It bounds how long a new relay or a reshard waits to be noticed.
const SINGLE_RELAY_POLL: Duration = Duration::from_secs(5);

/// Time until the next membership poll. A single relay only needs a heartbeat, while several must watch for free
/// shards. The relays of a closed stream also poll often, to notice when it reopens.
fn poll_interval(view: &View) -> Duration {
    let is_only_relay = view.relays <= 1;
    let is_open = !view.owners.is_empty();

    let interval = if is_only_relay && is_open { SINGLE_RELAY_POLL } else { STAND_BY_POLL };
    // Each poll renews the heartbeat, which expires after `lives`.
    interval.min(view.lives / 2)
}
