//! `/metrics`, in Prometheus's text format. What the database knows is as old as its last answer, however often it is read.
//! Labels are bounded: stream, shard and sink, never a key or an id.

use super::{Arc, CONTENT_TYPE, IntoResponse, Monitor, State};
use crate::monitor::{Seen, Served, locked};
use postbox_engine::{Counters, Histogram, Snapshot, SourceMeter};
use postbox_sources::admin::StreamStatus;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::fmt::Error;
use std::time::Duration;

/// What was told before is not said any more: another relay may know better, and alarms take the greatest value.
const OLD: Duration = Duration::from_secs(120);

/// Name, help, and where its value comes from.
type Metric<F> = (&'static str, &'static str, F);
type Count = fn(&Snapshot) -> u64;
type Durations = for<'a> fn(&'a Own<'_>) -> &'a Histogram;
type Told = fn(&StreamStatus) -> f64;
type Alone = fn(&Database<'_>) -> Option<Duration>;

/// Counted by this relay since it began, as `.._total`; labels stream, shard and sink.
const COUNTERS: &[Metric<Count>] = &[
    ("postbox_published_events", "Events that the destination acknowledged, or that the routes ignore", |c| {
        c.published
    }),
    ("postbox_ignored_events", "Those that the routes ignore; one taken twice counts twice", |c| c.ignored),
    ("postbox_retried_events", "Answers after which an event is tried again", |c| c.retried),
    ("postbox_event_deaths", "Events given up: refused for good, or after the last attempt", |c| c.dead),
    ("postbox_released_events", "Events given back without a try or an answer", |c| c.released),
    ("postbox_sent_batches", "Calls of the destination", |c| c.sends),
    ("postbox_destination_outages", "Pauses because the destination was out", |c| c.outages),
    ("postbox_lease_tenures", "Times that this relay got the lease", |c| c.tenures),
    ("postbox_sequence_gaps", "Events whose aggregate_seq is more than one above that of the event before", |c| {
        c.sequence_gaps
    }),
    ("postbox_sequence_returns", "Events whose aggregate_seq is not above that of one before", |c| c.sequence_returns),
    ("postbox_lease_losses", "Times that it lost the lease, or had to take it anew", |c| c.losses),
];

/// Measured by this relay since it began; labels stream, shard and sink.
const HISTOGRAMS: &[Metric<Durations>] = &[
    ("postbox_send_duration_seconds", "From a call of the destination to its answer", |own| &own.counters.sending),
    (
        "postbox_publish_latency_seconds",
        "From an event's writing to its acknowledgement, by the database's clock; without delayed events and replays",
        |own| &own.counters.publishing,
    ),
    ("postbox_poll_duration_seconds", "What the database took for a look whether there are new events", |own| {
        &own.source.polls
    }),
];

/// Told by the database, for the streams of all relays; labels stream and shard.
const GAUGES: &[Metric<Told>] = &[
    (
        "postbox_unpublished_age_seconds",
        "Age of the oldest event that is not published, nor dead; 0 without one",
        |s| age(s.oldest_unpublished),
    ),
    (
        "postbox_pending_age_seconds",
        "Age of the oldest event that is neither recorded as published nor held; 0 without one",
        |s| age(s.oldest_pending),
    ),
    ("postbox_held_age_seconds", "Age of the oldest event in retry or behind one; 0 without one", |s| {
        age(s.oldest_held)
    }),
    ("postbox_dead_age_seconds", "Age of the oldest dead event; 0 without one", |s| age(s.oldest_dead)),
    ("postbox_pending_events", "Events that no relay has taken; an estimate above 10,000", |s| s.pending as f64),
    ("postbox_retry_events", "Held events that failed and are tried again", |s| s.retry as f64),
    ("postbox_waiting_events", "Held events behind a failed one of their key", |s| s.waiting as f64),
    ("postbox_delayed_events", "Held events whose time has not come", |s| s.delayed as f64),
    ("postbox_replay_events", "Published events that are to be sent once more", |s| s.replay as f64),
    ("postbox_dead_events", "Held events that need an operator", |s| s.dead as f64),
    ("postbox_owned_shards", "1 while a relay has the shard's lease", |s| is(s.owner.is_some())),
];

/// A shard that this relay works for, or has worked for.
struct Own<'a> {
    served: &'a Served,
    shard: u16,
    counters: Arc<Counters>,
    source: Arc<SourceMeter>,
    now: Snapshot,
}

impl Own<'_> {
    fn all(monitors: &[Monitor]) -> Vec<Own<'_>> {
        let shards = monitors.iter().flat_map(|watch| &watch.served).flat_map(|served| {
            let shards = served.counters.shards().into_iter();
            shards.map(move |(shard, counters)| (served, shard, counters))
        });
        let own = |(served, shard, counters): (_, _, Arc<Counters>)| {
            let (source, now) = (counters.source(), counters.snapshot());
            Own { served, shard, counters, source, now }
        };
        shards.map(own).collect()
    }

    fn labels(&self) -> [(&'static str, String); 3] {
        let Served { stream, sink, .. } = self.served;
        [("stream", stream.to_string()), ("shard", self.shard.to_string()), ("sink", (*sink).to_owned())]
    }
}

/// What a database told, and which one it was.
struct Database<'a> {
    watch: &'a Monitor,
    seen: Seen,
}

impl Database<'_> {
    /// What its tables said lately.
    fn told(&self) -> impl Iterator<Item = &StreamStatus> {
        let lately = self.seen.answered.is_some_and(|at| at.elapsed() < OLD);
        self.seen.streams.iter().filter(move |_| lately)
    }

    /// One with a name is told by it: streams of the same name may be left in two outboxes.
    fn labels(&self) -> Vec<(&'static str, String)> {
        self.watch.source.iter().map(|name| ("source", name.clone())).collect()
    }

    fn labels_of(&self, status: &StreamStatus) -> Vec<(&'static str, String)> {
        let shard = [("stream", status.stream.clone()), ("shard", status.shard.to_string())];
        self.labels().into_iter().chain(shard).collect()
    }
}

/// Of a whole outbox; left out while nobody knows them.
const OF_AN_OUTBOX: &[Metric<Alone>] = &[
    ("postbox_bin_age_seconds", "PostgreSQL: since the oldest event that retention has left was passed", |database| {
        database.told().filter_map(|status| status.oldest_bin).max()
    }),
    ("postbox_retention_seconds", "source.retention of this relay", |database| Some(database.watch.retention)),
    ("postbox_answer_age_seconds", "Since the database told what is said here of its tables", |database| {
        database.seen.answered.map(|at| at.elapsed())
    }),
];

fn is(it: bool) -> f64 {
    f64::from(u8::from(it))
}

fn age(age: Option<Duration>) -> f64 {
    age.unwrap_or_default().as_secs_f64()
}

pub(super) async fn metrics(State(monitors): State<Arc<[Monitor]>>) -> impl IntoResponse {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Scrape(monitors)));
    let mut text = String::new();
    prometheus_text::encode(&mut text, &registry).expect("a string takes any text");
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

struct Scrape(Arc<[Monitor]>);

impl std::fmt::Debug for Scrape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Scrape")
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let databases: Vec<_> = self.0.iter().map(|watch| Database { watch, seen: watch.seen() }).collect();
        count(&mut encoder, &Own::all(&self.0))?;
        look(&mut encoder, &databases)?;
        tell(&mut encoder, &databases)
    }
}

/// What this relay has counted and measured.
fn count(encoder: &mut DescriptorEncoder<'_>, shards: &[Own<'_>]) -> Result<(), Error> {
    for (name, help, value) in COUNTERS {
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for own in shards {
            let count = value(&own.now);
            metric.encode_family(&own.labels())?.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
        }
    }
    for (name, help, histogram) in HISTOGRAMS {
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for own in shards {
            let histogram = histogram(own);
            let buckets = histogram.buckets();
            let count = buckets.iter().map(|(_, n)| n).sum();
            let labels = own.labels();
            metric.encode_family(&labels)?.encode_histogram::<NoLabelSet>(histogram.sum(), count, &buckets, None)?;
        }
    }
    let leading = shards.iter().map(|own| (own.labels(), is(own.now.leading)));
    gauges(encoder, "postbox_leading_shards", "1 while this relay has the shard's lease", leading)?;
    let fails = |own: &Own<'_>| own.now.leading && own.source.retention_trouble().is_some();
    let failing = shards.iter().map(|own| (own.labels(), is(fails(own))));
    gauges(
        encoder,
        "postbox_retention_failing_shards",
        "1 while retention cannot do its work; status says why",
        failing,
    )
}

/// How its streams are.
fn look(encoder: &mut DescriptorEncoder<'_>, databases: &[Database<'_>]) -> Result<(), Error> {
    let labels = |own: &Served| [("stream", own.stream.to_string()), ("sink", own.sink.to_owned())];
    let served = || databases.iter().flat_map(|database| database.watch.served.iter().map(move |own| (database, own)));
    let ready = served().map(|(database, own)| {
        let is_ready = !database.seen.reasons.iter().any(|reason| *reason.stream == *own.stream);
        (labels(own), is(is_ready))
    });
    gauges(encoder, "postbox_ready_streams", "1 while /readyz has nothing against the stream", ready)?;
    let beats = served().filter_map(|(_, own)| Some((labels(own), locked(&own.beat).duration()?.as_secs_f64())));
    gauges(
        encoder,
        "postbox_heartbeat_duration_seconds",
        "The last heartbeat's way through the stream, or by now that of one that is late",
        beats,
    )
}

/// What the databases have told.
fn tell(encoder: &mut DescriptorEncoder<'_>, databases: &[Database<'_>]) -> Result<(), Error> {
    let told = || databases.iter().flat_map(|database| database.told().map(move |status| (database, status)));
    for (name, help, value) in GAUGES {
        gauges(encoder, name, help, told().map(|(database, status)| (database.labels_of(status), value(status))))?;
    }
    let waits = told().map(|(database, status)| {
        let waits = status.retention_waits(database.watch.retention);
        (database.labels_of(status), age(waits))
    });
    let help =
        "For how long retention has waited for this shard, which has not passed an event as old; 0 if it does not";
    gauges(encoder, "postbox_retention_wait_seconds", help, waits)?;
    for (name, help, value) in OF_AN_OUTBOX {
        let values = databases.iter().filter_map(|d| Some((d.labels(), value(d)?.as_secs_f64())));
        gauges(encoder, name, help, values)?;
    }
    Ok(())
}

fn gauges<L: EncodeLabelSet>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = (L, f64)>,
) -> Result<(), Error> {
    let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    values.into_iter().try_for_each(|(labels, value)| metric.encode_family(&labels)?.encode_gauge(&value))
}
