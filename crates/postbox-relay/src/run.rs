//! From a configuration to running streams, each a database and a sink joined by the engine. The same
//! for the program and for a service that has the relay inside.

use crate::config::{self, Config, DeadName, Listen, RelaySection, SinkName, StreamSection};
use crate::database;
use crate::failure::{Failure, with_causes};
use crate::http;
use crate::schemas::{self, Check};
use crate::watch::{self, Watch};
use postbox_engine::{RelayOptions, Route, SourceError, Stopped, Stream, StreamCounters};
use postbox_sinks::AnySink;
use postbox_sources::{Databases, SizeLimited, SourceConfig, Told};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::watch::{Receiver, channel};
use tokio::task::JoinSet;

/// Runs the relay of every configured stream until `stop` resolves, then drains within `relay.drain_timeout` and
/// hands over. Outages of database and broker are waited out, and logged through `tracing`; so is a stream that its
/// database refuses, while another one works, and events that should flow and do not. It answers over HTTP only where
/// `http.listen` names an address. A process that talks TLS installs rustls's provider first.
///
/// # Errors
/// What an operator must mend before any stream can work: a wrong configuration, missing tables or rights, an untrusted
/// cursor.
pub async fn run(config: &Config, stop: impl Future<Output = ()> + Send) -> Result<Stopped, Failure> {
    let runner = Runner::new(config)?;
    let listener = http::bind(config.http.listen.or(Some(Listen::Off))).await?;
    let watches = Watch::all(config, &runner.counters());
    tokio::select! {
        outcome = runner.run(stop) => outcome,
        () = watch::keep(watches, listener) => unreachable!("it looks until it is dropped"),
    }
}

/// Makes the outbox in the configured databases, or brings them up to date; safe to repeat, and when several start at
/// once. As `postbox migrate`.
///
/// # Errors
/// A database cannot be reached, lacks rights, or has tables of a newer version.
pub async fn migrate(config: &Config) -> Result<(), Failure> {
    for database in database::all(config) {
        if let Some(warning) = database.install_warning() {
            tracing::warn!("{warning}");
        }
        database.admin()?.migrate("outbox").await.map_err(|error| database.failed(error.into()))?;
    }
    Ok(())
}

/// A stream that its database refuses is tried again after a second, then after twice as long each time, up to this.
const AGAIN_MAX: Duration = Duration::from_secs(60);

/// The streams of a configuration, built and not started.
pub struct Runner {
    streams: Vec<Named>,
}

/// A stream and its name.
type Named = (Arc<str>, Arc<Stream<SizeLimited, AnySink>>);

impl Runner {
    /// # Errors
    /// What the configuration names and this build or the sink cannot do.
    pub fn new(config: &Config) -> Result<Runner, Failure> {
        config::check(config)?; // a service may have made it without `load`
        config::unread(config)?;
        let (mut databases, check) = (Databases::default(), schemas::read(config)?);
        let streams =
            config.stream.iter().map(|(name, section)| stream(config, name, section, &mut databases, check.as_ref()));
        Ok(Runner { streams: streams.collect::<Result<_, Failure>>()? })
    }

    /// The counters of each stream; they live on while the relays run.
    pub fn counters(&self) -> Vec<(Arc<str>, Arc<StreamCounters>)> {
        self.streams.iter().map(|(name, stream)| (name.clone(), stream.counters())).collect()
    }

    /// See [`run`].
    ///
    /// # Errors
    /// The last stream's that was refused, when all are and none has ever worked.
    pub async fn run(self, stop: impl Future<Output = ()> + Send) -> Result<Stopped, Failure> {
        let (stopping, stopped) = channel(false);
        let all = Arc::new(Together { counters: self.counters(), not_refused: AtomicUsize::new(self.streams.len()) });
        let mut running = JoinSet::new();
        for stream in self.streams {
            running.spawn(persist(stream, all.clone(), stopped.clone()));
        }
        let mut stop = std::pin::pin!(stop);
        let mut outcome = Ok(Stopped::Clean);
        loop {
            let ended = tokio::select! {
                biased; // the stop signal first: all streams are to hear it, however busy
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

/// What the streams of a process know of each other.
struct Together {
    counters: Vec<(Arc<str>, Arc<StreamCounters>)>,
    /// How many are at work, or try to be.
    not_refused: AtomicUsize,
}

impl Together {
    /// One more is refused. True: that was the last, and none has ever worked.
    fn are_refused(&self) -> bool {
        let last = self.not_refused.fetch_sub(1, SeqCst) == 1;
        last && self.counters.iter().all(|(_, counters)| counters.snapshot().tenures == 0)
    }
}

/// Runs a stream until the stop. Where its database refuses it the others go on, and it is tried again: whoever mends it
/// need not restart the process.
async fn persist(
    (name, stream): Named,
    all: Arc<Together>,
    mut stopped: Receiver<bool>,
) -> Result<Stopped, SourceError> {
    let mut pause = Duration::from_secs(1);
    loop {
        // An error means that the sender is gone, and with it whoever could want us to go on.
        let stop = async { drop(stopped.wait_for(|stop| *stop).await) };
        let error = match stream.run(stop).await {
            Ok(stopped) => return Ok(stopped),
            Err(error) if all.are_refused() => return Err(error),
            Err(error) => with_causes(&error),
        };
        tracing::error!(stream = %name, %error, again = ?pause, "refused: the stream waits, the others go on");
        tokio::select! {
            biased; // a stop signal wins over the next try
            _ = stopped.wait_for(|stop| *stop) => return Ok(Stopped::Clean),
            () = tokio::time::sleep(pause) => {}
        }
        pause = AGAIN_MAX.min(pause * 2);
        all.not_refused.fetch_add(1, SeqCst);
    }
}

fn stream(
    config: &Config,
    name: &str,
    stream: &StreamSection,
    databases: &mut Databases,
    check: Option<&Check>,
) -> Result<Named, Failure> {
    match stream.unused_sink_table(name) {
        Some(unused) if stream.unnamed => return Err(unused.into()),
        Some(unused) => tracing::warn!("{unused}; hint: {}", unused.remedy),
        None => {}
    }
    let (sink, route) = destination(name, stream)?;
    let route = schemas::guard(route, check);
    let RelaySection { events_max, bytes_max, send_timeout, drain_timeout, .. } = config.relay;
    let options = RelayOptions {
        stream: name.into(),
        events_max,
        bytes_max,
        retry: (&stream.retry).into(),
        halts: stream.dead == DeadName::Halt,
        dead_topic: stream.dead_topic.as_deref().map(Into::into),
        send_timeout,
        drain_timeout,
        seed: uuid::Uuid::now_v7().as_u64_pair().1, // relays that fail together must not retry together
    };
    let database = database::of(config, stream);
    let group =
        databases.stream(&source_config(config, name, stream)).map_err(|error| database.named_wrongly(error))?;
    let group = group.with_event_bytes_max(stream.event_bytes_limit());
    Ok((name.into(), Arc::new(Stream::new(group, Arc::new(sink), route, options))))
}

/// Where a stream's events go: all of it that can be known to be wrong without connecting.
pub(crate) fn destination(name: &str, stream: &StreamSection) -> Result<(AnySink, Route), Failure> {
    let wrong = |what: String| Failure::usage(format!("stream.{name}{what}"));
    let route = Route::new(stream.routes.clone()).map_err(|error| wrong(format!(".routes: {error}")))?;
    let sink = postbox_sinks::build(&stream.sink_config(name)?);
    let sink = sink.map_err(|error| wrong(format!(": {}", with_causes(&error))))?;
    if let Some(topic) = &stream.dead_topic {
        if stream.dead == DeadName::Halt {
            return Err(wrong(
                " has dead = \"halt\" and a dead_topic, but a stream that stands still tells nobody".into(),
            )
            .remedy("leave one of them out; dead = \"block\" holds the aggregate alone"));
        }
        if let Some(why) = sink.unusable_for_dead_letters(topic) {
            return Err(wrong(format!(".dead_topic: {why}")));
        }
        if route.fixed_topics().any(|live| live == topic) {
            return Err(wrong(
                ".dead_topic is also the topic of a route, so live consumers would get dead letters".into(),
            )
            .remedy("give dead letters a destination of their own"));
        }
    }
    let unusable = route.fixed_topics().find_map(|topic| sink.unusable(topic));
    let unusable = unusable.or_else(|| route.topic_texts().find_map(|text| sink.unusable_part(&text)));
    match unusable {
        None => Ok((sink, route)),
        Some(why) => Err(wrong(format!(".routes: {why}"))),
    }
}

fn source_config(config: &Config, name: &str, stream: &StreamSection) -> SourceConfig {
    let database = database::of(config, stream);
    SourceConfig {
        location: database.location(),
        stream: name.to_owned(),
        relay: config.relay.name.clone().unwrap_or_else(default_name),
        lease: config.relay.lease,
        retention: database.section.retention,
        dead_retention: database.section.dead_retention,
        archive: database.section.archive.clone(),
        begin: stream.begin,
        policy: stream.dead.into(),
        letters: stream.dead_topic.is_some(),
        halts: stream.dead == DeadName::Halt,
        told: match stream.sink {
            SinkName::Stdout if stream.unnamed || stream.unused_sink_table(name).is_some() => Told::Nothing,
            SinkName::Stdout => Told::Print,
            SinkName::Kafka | SinkName::Webhook => Told::Place,
        },
        shards: stream.shards,
    }
}

/// This machine's name.
pub(crate) fn host() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").ok().or_else(|| std::env::var("HOSTNAME").ok());
    host.as_deref().map(str::trim).filter(|host| !host.is_empty()).unwrap_or("relay").into()
}

fn default_name() -> String {
    format!("{}-{}", host(), std::process::id())
}
