//! Runs the configured streams and receivers, in the `postbox` binary or embedded in an application.
//!
//! A stream is *refused* if its source cannot run until an operator fixes something, such as a missing table or
//! privilege. The runner retries such a stream, and gives up only if all streams are refused at startup.
//!
//! A *stream* delivers one outbox to one sink, while its relay holds a *lease*, a time-limited lock in the database. A
//! *receiver* moves a broker's messages into a consumer's queue.

use crate::config::{Listen, Settings};
use crate::dashboard::Dashboard;
use crate::expiry::Expiry;
use crate::failure::{Failure, with_causes};
use crate::http;
use crate::install::install_all;
use crate::monitor::{self, Monitor};
use crate::service::{Service, require_served_subscribers};
use crate::streams::{self, NamedStream};
use crate::tenants::Tenants;
use postbox_engine::internal::OutageLog;
use postbox_engine::{SourceError, SourceErrorKind, Stopped, StreamCounters};
use postbox_queue::internal::Receiver;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch::{self, channel};
use tokio::task::JoinSet;

/// Runs every configured stream and receiver until `stop` resolves, then drains within `relay.drain_timeout` and
/// releases the leases.
///
/// The relay waits out database and broker outages, and logs them through `tracing`. It serves metrics only if
/// `http.listen` names an address, and the dashboard only if `[dashboard]` exists. If your program enables
/// a second crypto provider of rustls besides aws-lc, install a default one first.
///
/// # Errors
/// No stream can start without an operator: the configuration is invalid, tables or privileges are missing, or the
/// cursor cannot be trusted. If only some streams are refused, they are logged and retried.
pub async fn run(settings: &Settings, stop: impl Future<Output = ()> + Send) -> Result<Stopped, Failure> {
    let runner = Runner::from_settings(settings)?;
    // Given `None`, `bind` would pick a free port, which an embedded relay must not open unasked.
    let listener = http::bind(settings.http.listen.or(Some(Listen::Off))).await?;
    let monitors = runner.monitors(&Service::new(settings));
    let _dashboard = Dashboard::start(settings, settings.dashboard.as_ref(), monitors.clone())?;

    tokio::select! {
        outcome = runner.run(stop) => outcome,
        () = monitor_and_serve(monitors, listener) => unreachable!("monitoring runs until it is dropped"),
    }
}

/// Creates or upgrades every configured outbox and queue, like `postbox migrate`. It is safe to repeat, and to
/// call from several processes at once.
///
/// # Errors
/// A database is unavailable, privileges are missing, or the schema is too new for this build. With `[tenants]`, the
/// other tenants are still migrated, and the error is that of the first tenant that failed.
pub async fn migrate(settings: &Settings) -> Result<(), Failure> {
    install_all(settings, Duration::ZERO).await?.map_or(Ok(()), Err)
}

/// Runs the monitors, and serves their results over HTTP if there is a listener, until the future is dropped.
pub(crate) async fn monitor_and_serve(monitors: Arc<[Monitor]>, listener: Option<TcpListener>) {
    let tasks = monitor::spawn(&monitors);
    if let Some(listener) = listener {
        http::serve(listener, monitors).await;
    }
    tasks.join_all().await;
}

/// The backoff of a refused stream starts at one second and doubles up to this limit.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The limit under `postbox run`, where the application's own migrations may create the tables while it starts.
const BACKOFF_MAX_WITH_APPLICATION: Duration = Duration::from_secs(4);

/// The streams and receivers of a configuration, built but not started.
pub struct Runner {
    pub(crate) streams: Vec<NamedStream>,
    /// For the check of the subscribers, which the demo and `postbox verify` do not need.
    settings: Option<Arc<Settings>>,
    pub(crate) receivers: Vec<Arc<Receiver>>,
    /// One timer per database, which deletes expired inbox rows, stored responses and queue records.
    pub(crate) expiries: Vec<Expiry>,
    /// With `[tenants]`, this runs the streams, and the other fields are empty.
    tenants: Option<Tenants>,
    /// Whether to keep retrying even if every stream is refused at startup.
    always_retries: bool,
}

impl Runner {
    /// Builds the streams without connecting.
    ///
    /// # Errors
    /// The configuration is invalid, or needs a feature that this build lacks.
    pub fn from_settings(settings: &Settings) -> Result<Runner, Failure> {
        if let Some(tenants) = Tenants::new(settings)? {
            return Ok(Runner { tenants: Some(tenants), ..Runner::of_streams(Vec::new()) });
        }

        let streams = streams::build_all(settings)?;
        let receivers = crate::receivers::all(settings)?.into_iter().map(Arc::new).collect();
        let expiries = Expiry::all(settings);
        Ok(Runner { settings: Some(Arc::new(settings.clone())), receivers, expiries, ..Runner::of_streams(streams) })
    }

    pub(crate) fn of_streams(streams: Vec<NamedStream>) -> Runner {
        Runner {
            streams,
            settings: None,
            receivers: Vec::new(),
            expiries: Vec::new(),
            tenants: None,
            always_retries: false,
        }
    }

    pub(crate) fn always_retrying(self) -> Runner {
        Runner { always_retries: true, ..self }
    }

    pub(crate) fn monitors(&self, service: &Service) -> Arc<[Monitor]> {
        match &self.tenants {
            Some(tenants) => Arc::new([Monitor::of_tenants(&service.settings, tenants)]),
            None => Monitor::all(service, &self.streams, &self.receivers),
        }
    }

    /// The live counters of each stream, by name. With `[tenants]`, they are the sums over all tenants.
    pub fn counters(&self) -> Vec<(Arc<str>, Arc<StreamCounters>)> {
        if let Some(tenants) = &self.tenants {
            return tenants
                .outlets()
                .iter()
                .map(|(name, outlet)| (name.as_str().into(), outlet.totals.clone()))
                .collect();
        }
        self.streams.iter().map(|NamedStream { name, stream, .. }| (name.clone(), stream.counters())).collect()
    }

    /// Like [`run()`], but without monitoring, heartbeats, notifications and HTTP.
    ///
    /// # Errors
    /// Every stream was refused before any of them acquired a lease. The error is that of the last stream.
    pub async fn run(self, stop: impl Future<Output = ()> + Send) -> Result<Stopped, Failure> {
        let (stopping, stopped) = channel(false);
        let startup = Arc::new(Startup {
            counters: self.counters(),
            not_refused: AtomicUsize::new(self.streams.len()),
            always_retries: self.always_retries,
        });

        // Dropping the set ends its tasks.
        let _expiring = JoinSet::from_iter(self.expiries.into_iter().map(Expiry::run));

        let mut running = JoinSet::new();
        for stream in self.streams {
            // A stream that fills consumers' queues must keep their declarations alive, even while it has no lease.
            if let Some(queues) = stream.queues.clone() {
                let counters = stream.stream.counters();
                let mut stopped = stopped.clone();
                running.spawn(async move {
                    queues.maintain(&counters, async { drop(stopped.wait_for(|stop| *stop).await) }).await;
                    Ok(Stopped::Clean)
                });
            }

            running.spawn(supervise(stream, self.settings.clone(), startup.clone(), stopped.clone()));
        }

        for receiver in self.receivers {
            let stopped = stopped.clone();
            running.spawn(async move {
                Box::pin(receiver.run(stopped)).await;
                Ok(Stopped::Clean)
            });
        }

        if let Some(tenants) = self.tenants {
            running.spawn(async move { Ok(Box::pin(tenants.run(stopped)).await) });
        }

        let mut stop = std::pin::pin!(stop);
        let mut outcome = Ok(Stopped::Clean);
        loop {
            let ended = tokio::select! {
                biased; // the stop signal first: every stream must receive it, even under load
                () = &mut stop, if !*stopping.borrow() => {
                    stopping.send_replace(true);
                    continue;
                }
                ended = running.join_next() => ended,
            };

            match ended {
                None => return outcome,
                Some(Ok(Ok(stopped))) => outcome = outcome.map(|before| before.and(stopped)),
                Some(Ok(Err(error))) => {
                    outcome = outcome.and(Err(error.into()));
                    stopping.send_replace(true);
                }
                Some(Err(panic)) => std::panic::resume_unwind(panic.into_panic()),
            }
        }
    }
}

/// Decides whether refused streams end the process.
struct Startup {
    counters: Vec<(Arc<str>, Arc<StreamCounters>)>,
    /// The number of streams that are running or starting.
    not_refused: AtomicUsize,
    always_retries: bool,
}

impl Startup {
    /// Counts a refusal. Returns true if all streams are now refused and none has ever held a lease.
    fn refusal_is_fatal(&self) -> bool {
        let are_all_refused = self.not_refused.fetch_sub(1, SeqCst) == 1;
        are_all_refused && !self.always_retries && !self.has_held_lease()
    }

    fn has_held_lease(&self) -> bool {
        // `tenures` counts how often a lease was acquired.
        self.counters.iter().any(|(_, counters)| counters.snapshot().tenures > 0)
    }
}

/// Runs a stream until the stop signal, unless the stream belongs to another service or would leave a subscriber out.
async fn run_admitted(
    NamedStream { name, stream, guard, .. }: &NamedStream,
    settings: Option<&Arc<Settings>>,
    stop: impl Future<Output = ()> + Send,
) -> Result<Stopped, SourceError> {
    let Some(settings) = settings else { return stream.run(stop).await };
    let guard = guard.as_ref().expect("a configured stream has a guard");

    let mut stop = std::pin::pin!(stop);
    tokio::select! {
        biased; // a stop signal ends the wait for the database
        () = &mut stop => return Ok(Stopped::Clean),
        checked = Box::pin(check_subscribers(name, settings)) => checked?,
    }

    Box::pin(guard.run(stream, stop)).await
}

/// Waits out an outage, because the stream could otherwise take the lease before it was checked.
async fn check_subscribers(stream: &str, settings: &Arc<Settings>) -> Result<(), SourceError> {
    let mut has_warned = false;

    loop {
        match require_served_subscribers(stream, settings.clone()).await {
            Err(error) if error.kind != SourceErrorKind::Refused => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%stream, %error, "source unavailable, retrying");
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}

/// Runs a stream until the stop signal. A refused stream is retried, so that a fix needs no restart.
async fn supervise(
    named: NamedStream,
    settings: Option<Arc<Settings>>,
    startup: Arc<Startup>,
    mut stopped: watch::Receiver<bool>,
) -> Result<Stopped, SourceError> {
    let NamedStream { name, stream, guard, .. } = &named;
    let backoff_max = if startup.always_retries { BACKOFF_MAX_WITH_APPLICATION } else { BACKOFF_MAX };
    let mut backoff = Duration::from_secs(1);
    let mut outage_log = OutageLog::default();
    // Only a delivery shows a recovery. A stream may acquire its lease on every try, and be refused afterwards.
    let counters = stream.counters();
    let published = || counters.snapshot().published;

    loop {
        // An error means that the sender was dropped, which also stops the stream.
        let stop = async { drop(stopped.wait_for(|stop| *stop).await) };
        let published_before = published();
        let result = run_admitted(&named, settings.as_ref(), stop).await;

        // The other service's relay would skip this service's events, so not even its other streams may start.
        let is_other_services = guard.as_ref().is_some_and(|guard| guard.is_refused());
        let error = match result {
            Ok(stopped) => return Ok(stopped),
            Err(error) if is_other_services && !startup.has_held_lease() => return Err(error),
            Err(error) if startup.refusal_is_fatal() => return Err(error),
            Err(error) => with_causes(&error),
        };

        if published() > published_before {
            outage_log.recovered();
        }
        if let Some(error) = outage_log.text_for(&error) {
            tracing::error!(
                stream = %name, %error, again = ?backoff,
                "the database refused the stream, retrying; other streams continue"
            );
        }
        tokio::select! {
            biased; // a stop signal wins over the next try
            _ = stopped.wait_for(|stop| *stop) => return Ok(Stopped::Clean),
            () = tokio::time::sleep(backoff) => {}
        }

        backoff = backoff_max.min(backoff * 2);
        startup.not_refused.fetch_add(1, SeqCst);
    }
}
