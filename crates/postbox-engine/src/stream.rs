//! One stream in one process: a [`Relay`] for each shard that this process should serve, as [`View::share`] says. A shard
//! moves by a clean stop here and a start elsewhere; the others go on meanwhile.

use crate::planted::{self, Bug};
use crate::relay::{SHUTDOWN_TIMEOUT, STAND_BY_POLL};
use crate::share::{Closed, View};
use crate::telemetry::StreamCounters;
use crate::{ClaimLimit, Relay, RelayOptions, Rng, Route, Sink, Source, SourceError, SourceErrorKind, Stopped};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The relays that work for one stream, and what they share. One value serves one process.
pub trait Group: Send + Sync + 'static {
    /// Where a shard's events come from.
    type Source: Source;
    /// Says that this relay lives, and tells who else does and which shards they own.
    fn look(&self) -> impl Future<Output = Result<View, SourceError>> + Send;
    /// The source of one of so many shards, for a relay that has at most this in hand.
    fn source(&self, shard: u16, shards: u16, hand: ClaimLimit) -> Self::Source;
    /// How a shard's relay runs beside the others of this process: the simulator freezes them together.
    fn run<F: Future + Send + 'static>(&self, relay: F) -> impl Future<Output = F::Output> + Send + 'static {
        relay
    }
    /// This relay works for the stream no more: the others need not wait until it counts as dead.
    fn leave(&self) -> impl Future<Output = ()> + Send;
}

/// One stream, served by this process as far as it is its turn.
pub struct Stream<G, K> {
    group: G,
    sink: Arc<K>,
    route: Route,
    options: RelayOptions,
    counters: Arc<StreamCounters>,
}

/// A shard at work.
struct RunningShard {
    shards: u16,
    /// Dropped, it stops the relay cleanly.
    stop: Option<oneshot::Sender<()>>,
}

type Ended = (u16, Result<Stopped, SourceError>);

impl<G: Group, K: Sink> Stream<G, K> {
    /// Joins them; nothing happens before [`Stream::run`]. What `options` says of events and bytes in hand is for all
    /// shards together.
    pub fn new(group: G, sink: Arc<K>, route: Route, options: RelayOptions) -> Stream<G, K> {
        Stream { group, sink, route, options, counters: Arc::default() }
    }

    /// The counters; they live on after the stream.
    pub fn counters(&self) -> Arc<StreamCounters> {
        self.counters.clone()
    }

    /// Runs until `stop` resolves, then has all shards drained and handed over. Outages are waited out.
    ///
    /// # Errors
    /// A source error of kind `Refused` before anything has worked: an operator must act. Then it may be run again.
    pub async fn run(&self, stop: impl Future<Output = ()> + Send) -> Result<Stopped, SourceError> {
        self.counters.set_refused(None);
        let outcome = self.supervise(stop).await;
        self.counters.set_refused(outcome.as_ref().err());
        outcome
    }

    async fn supervise(&self, stop: impl Future<Output = ()> + Send) -> Result<Stopped, SourceError> {
        let mut stop = pin!(stop);
        let mut rng = Rng::new(self.options.seed);
        let (mut running, mut relays) = (BTreeMap::new(), JoinSet::new());
        let (mut polls, mut failures, mut poll_at) = (0u64, 0, Instant::now());
        let mut outcome = Ok(Stopped::Clean);
        loop {
            tokio::select! {
                biased; // a stop signal wins over whatever comes at the same moment
                () = &mut stop => break,
                Some(ended) = relays.join_next() => {
                    let (shard, ended): Ended = ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
                    running.remove(&shard);
                    match ended {
                        Ok(Stopped::Abandoned { in_flight }) => tracing::warn!(
                            stream = %self.options.stream, shard, in_flight,
                            "a shard moved before its last answers came: these events may be sent twice"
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
                        (polls, failures) = (polls + 1, 0);
                        self.rebalance(&view, polls > 1, &mut running, &mut relays);
                        poll_at = Instant::now() + poll_interval(&view);
                    }
                    Err(error) => {
                        self.counters.failed(&error);
                        if error.kind == SourceErrorKind::Refused && polls == 0 {
                            return Err(error);
                        }
                        failures += 1;
                        if running.is_empty() {
                            tracing::warn!(stream = %self.options.stream, %error, "the source is out");
                        } // else the relays say so
                        poll_at = Instant::now() + self.options.retry.outage_pause(failures, &mut rng);
                    }
                },
            }
        }
        running.clear();
        let drained = async {
            while let Some(ended) = relays.join_next().await {
                let (_, ended): Ended = ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
                outcome = outcome.and_then(|before| ended.map(|ended| before.and(ended)));
            }
            outcome
        };
        // Said before all is drained: others take each shard as it comes free, and not when the slowest does.
        let leaving = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.group.leave()); // unsaid, it counts as dead in a while
        tokio::join!(drained, leaving).0
    }

    /// Starts and stops relays, so that those of this process's share are at work.
    fn rebalance(
        &self,
        view: &View,
        retry_refused: bool,
        running: &mut BTreeMap<u16, RunningShard>,
        relays: &mut JoinSet<Ended>,
    ) {
        if self.counters.set_closed(view.closed) && view.closed == Some(Closed::Halted) {
            tracing::warn!(stream = %self.options.stream, "halted: an event is dead, and nothing is sent before it is sent again or discarded");
        }
        if view.closed == Some(Closed::Halted) && planted::is(Bug::HaltIgnored) {
            return;
        }
        self.sink.prepare(); // also where all are at work elsewhere: this process may be next
        let shards = u16::try_from(view.owners.len()).expect("a stream has few shards");
        let share = view.share();
        for (shard, relay) in running.iter_mut() {
            if relay.shards != shards || !share.contains(shard) {
                relay.stop = None;
            }
        }
        for shard in share {
            // One that is being stopped is started again when it has ended, if it is still ours by then.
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

    fn relay(&self, shard: u16, shards: u16, retry_refused: bool) -> Relay<G::Source, K> {
        let RelayOptions { ref stream, events_max, bytes_max, seed, .. } = self.options;
        let options = RelayOptions {
            stream: if shards == 1 { stream.clone() } else { format!("{stream}/{shard}").into() },
            events_max: (events_max / usize::from(shards)).max(1),
            bytes_max: (bytes_max / usize::from(shards)).max(1),
            seed: seed.wrapping_add(shard.into()),
            ..self.options.clone()
        };
        let source = Arc::new(self.group.source(shard, shards, options.hand()));
        let mut relay = Relay::new(source, self.sink.clone(), self.route.clone(), options);
        (relay.counters, relay.retry_refused) = (self.counters.shard(shard), retry_refused);
        relay
    }
}

/// One that comes, and a stream that is to be divided anew, wait so long at most for who is alone.
const SINGLE_RELAY_POLL: Duration = Duration::from_secs(5);

/// When to look again. Who is alone only has to say that it lives; others wait for shards that come free.
fn poll_interval(view: &View) -> Duration {
    match view.relays {
        0 | 1 if !view.owners.is_empty() => SINGLE_RELAY_POLL.min(view.lives / 2),
        _ => STAND_BY_POLL.min(view.lives / 2),
    }
}
