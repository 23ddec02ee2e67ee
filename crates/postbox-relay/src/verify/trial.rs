//! The steps that checks are made of: write events, start and kill relays, and read the destination back.
//!
//! Each check of `postbox verify` tests one guarantee on a temporary ("scratch") outbox and destination.

use super::faults::{Fault, Faults};
use super::memory::MemoryBroker;
use crate::config::{Settings, show_duration};
use crate::failure::{Failure, with_causes};
use crate::run::Runner;
use crate::service::Service;
use crate::{intercept, streams};
use async_trait::async_trait;
use postbox_engine::{DynSink, SourceError, StreamCounters};
use postbox_sinks::connector::Connector;
use postbox_sinks::scratch::{ReadBack, Scratch};
use postbox_sources::sandbox::{Sandbox, TestEvent};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use uuid::Uuid;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Why a check ended early.
#[derive(Debug)]
pub(super) enum Stop {
    /// The guarantee does not hold.
    Violation(String),
    /// The check itself could not continue, so the guarantee is neither shown nor refuted.
    Error(String),
}

impl From<SourceError> for Stop {
    fn from(error: SourceError) -> Stop {
        Stop::Error(with_causes(&error))
    }
}

/// The application's side of the database. The tests of the checks substitute a defective one.
#[async_trait]
pub(super) trait Application: Send + Sync {
    async fn write(&self, events: &[TestEvent], commits: bool) -> Result<(), SourceError>;
    /// Commits `first` before `second`, but publishes them in the other order.
    async fn race(&self, first: &[TestEvent], second: &[TestEvent]) -> Result<(), SourceError>;
    /// The rows that `write` has left for an event.
    async fn stored(&self, id: Uuid) -> Result<u64, SourceError>;
    /// Handles the deliveries of one event through the inbox. Returns how often the event had its effect.
    async fn consume(&self, deliveries: &[Uuid]) -> Result<u64, SourceError>;
}

#[async_trait]
impl Application for Sandbox {
    async fn write(&self, events: &[TestEvent], commits: bool) -> Result<(), SourceError> {
        Sandbox::write(self, events, commits).await
    }

    async fn race(&self, first: &[TestEvent], second: &[TestEvent]) -> Result<(), SourceError> {
        Sandbox::race(self, first, second).await
    }

    async fn stored(&self, id: Uuid) -> Result<u64, SourceError> {
        Sandbox::stored(self, id).await
    }

    async fn consume(&self, deliveries: &[Uuid]) -> Result<u64, SourceError> {
        self.create_inbox().await?;
        let mut effects = 0;
        for id in deliveries {
            // Each call returns the event's total so far, so the last result counts.
            effects = Sandbox::consume(self, *id).await?;
        }
        Ok(effects)
    }
}

/// A message that was read back.
pub(super) struct Arrival {
    /// The test event that the body names.
    pub(super) event: Uuid,
    /// The `event_id` header.
    pub(super) header: String,
}

/// What a check can see of a running relay.
#[derive(Clone)]
pub(super) struct Relay {
    pub(super) faults: Arc<Faults>,
    pub(super) counters: Arc<StreamCounters>,
}

/// A relay has its own runtime, so that it can be killed: all its tasks end at once, and no lease is released.
struct Process {
    relay: Relay,
    runtime: Option<Runtime>,
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<Option<Failure>>,
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The environment of the checks: the scratch database and destination, and the relays that run between them.
pub(super) struct Trial {
    pub(super) application: Arc<dyn Application>,
    pub(super) destination: Box<dyn Scratch>,
    /// Everything that was read back, in order.
    pub(super) arrivals: Vec<Arrival>,
    pub(super) service: Service,
    pub(super) timeout: Duration,
    /// Replaces a sink that has no scratch destination to read back.
    stand_in: Option<MemoryBroker>,
    processes: Vec<Process>,
    relays_started: u32,
}

impl Trial {
    pub(super) fn new(
        settings: Settings,
        application: Arc<dyn Application>,
        destination: Box<dyn Scratch>,
        stand_in: Option<MemoryBroker>,
        timeout: Duration,
    ) -> Trial {
        let service = Service::new(&settings);
        Trial {
            application,
            destination,
            arrivals: Vec::new(),
            service,
            timeout,
            stand_in,
            processes: Vec::new(),
            relays_started: 0,
        }
    }

    /// Points all routes at the scratch destination, whose name the broker may have chosen when it was created.
    pub(super) fn route_to_destination(&mut self) {
        if self.uses_stand_in() {
            return;
        }

        let mut settings = Settings::clone(&self.service.settings);
        for rule in settings.stream.values_mut().flat_map(|stream| &mut stream.routes) {
            rule.topic = self.destination.topic().into();
        }
        self.service = Service::new(&settings);
    }

    pub(super) fn uses_stand_in(&self) -> bool {
        self.stand_in.is_some()
    }

    pub(super) fn start_relay(&mut self, fault: Fault) -> Result<Relay, Stop> {
        self.relays_started += 1;
        let mut settings = Settings::clone(&self.service.settings);
        settings.relay.name = Some(format!("verify-{}", self.relays_started));

        let faults = Arc::<Faults>::default();
        faults.set(fault);
        let wrap = |mut sink: Box<dyn Connector>| {
            // This keeps the test messages from reaching any other destination.
            sink.aim_at_scratch();
            let sink: Box<dyn DynSink> = match &self.stand_in {
                Some(stand_in) => Box::new(stand_in.clone()),
                None => sink,
            };
            intercept::wrap(sink, faults.clone())
        };

        let streams = streams::build_wrapped(&settings, &wrap).map_err(|failure| Stop::Error(failure.what))?;
        let runner = Runner::of_streams(streams);
        // The scratch settings have a single stream.
        let relay = Relay { faults, counters: runner.counters().remove(0).1 };

        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| Stop::Error(format!("could not start a relay: {error}")))?;
        let (stop, stopped) = oneshot::channel();
        let task = runtime.spawn(async { runner.run(async { drop(stopped.await) }).await.err() });
        self.processes.push(Process { relay: relay.clone(), runtime: Some(runtime), stop: Some(stop), task });
        Ok(relay)
    }

    /// Drops the relay's `Process`, and with it its runtime. Each relay has its own `faults`, which identify it.
    pub(super) fn kill(&mut self, relay: &Relay) {
        self.processes.retain(|process| !Arc::ptr_eq(&process.relay.faults, &relay.faults));
    }

    /// Stops all relays gracefully.
    pub(super) async fn stop_relays(&mut self) {
        while let Some(mut process) = self.processes.pop() {
            // Dropping the sender is the stop signal.
            process.stop.take();
            let _ = (&mut process.task).await; // the checks have judged the relay by its deliveries
        }
    }

    /// Reads the destination until `is_done`. Returns false at the timeout.
    pub(super) async fn until(&mut self, is_done: impl AsyncFn(&Trial) -> Result<bool, Stop>) -> Result<bool, Stop> {
        let deadline = Instant::now() + self.timeout;
        while !is_done(self).await? {
            if let Some(ended) = self.processes.iter().position(|process| process.task.is_finished()) {
                let failure = (&mut self.processes.remove(ended).task).await.ok().flatten();
                let cause: String = failure.map_or("it crashed".into(), |failure| failure.what);
                return Err(Stop::Error(format!("a relay exited: {cause}")));
            }
            if Instant::now() > deadline {
                return Ok(false);
            }

            let read = self.destination.read().await;
            let messages = read.map_err(|error| Stop::Error(format!("could not read the destination: {error}")))?;
            if messages.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            self.arrivals.extend(messages.into_iter().filter_map(arrival));
        }
        Ok(true)
    }

    /// Waits for a step that a check needs before it can judge anything.
    pub(super) async fn prepare(&mut self, step: &str, is_done: impl Fn() -> bool) -> Result<(), Stop> {
        if self.until(async |_| Ok(is_done())).await? {
            return Ok(());
        }

        Err(Stop::Error(self.timed_out(&format!("no relay {step}"))))
    }

    pub(super) fn copies(&self, event: &TestEvent) -> impl Iterator<Item = &Arrival> {
        self.arrivals.iter().filter(|arrival| arrival.event == event.id)
    }

    /// Waits until each of the events has arrived.
    pub(super) async fn expect(&mut self, events: &[TestEvent]) -> Result<(), Stop> {
        let missing = |trial: &Trial| events.iter().filter(|event| trial.copies(event).next().is_none()).count();
        if self.until(async |trial| Ok(missing(trial) == 0)).await? {
            return Ok(());
        }

        let problem = format!("{} of {} committed events did not arrive", missing(self), events.len());
        Err(Stop::Violation(self.timed_out(&problem)))
    }

    pub(super) fn timed_out(&self, problem: &str) -> String {
        let error = self.processes.iter().find_map(|process| process.relay.counters.snapshot().last_error);
        let error = error.map(|error| format!("; the relay's last error: {error}")).unwrap_or_default();
        format!("{problem} within {}{error}", show_duration(self.timeout))
    }
}

/// Identifies a message by the UUID in its body, which a sink's format may have wrapped. Other messages are ignored.
fn arrival(message: ReadBack) -> Option<Arrival> {
    let event =
        message.body.windows(uuid::fmt::Hyphenated::LENGTH).find_map(|text| Uuid::try_parse_ascii(text).ok())?;
    Some(Arrival { event, header: message.event_id })
}
