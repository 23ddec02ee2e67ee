//! A Kafka broker that is unreachable, slow or unresponsive, or that lacks a topic. The relay must lose no event, keep the
//! order of each key, and use no attempts for failures that an event did not cause.
//!
//! `write(site, keys, from, to)` commits the events numbered `from..=to`, spread over `keys` aggregates.
//! `until_in_order(n)` waits for `n` distinct events, asserts each key's order, and returns the number of duplicates. An
//! event is settled once the relay has recorded its outcome. The table `held` tracks the events that cannot be
//! published yet.

use crate::kafka::{Reader, to_topic, topic_name, write};
use crate::support::harness::{Running, until};
use crate::support::site::Site;
use postbox_testkit::services::{Api, Kafka, Mode, Side, TcpProxy};
use std::collections::BTreeSet;
use std::time::Duration;

fn proxied() -> Kafka {
    Kafka::behind_proxy().unwrap()
}

/// Restores the proxy when dropped, even if the test fails. A consumer cannot shut down without its broker.
struct RestoreProxy<'a>(&'a Kafka);

impl Drop for RestoreProxy<'_> {
    fn drop(&mut self) {
        proxy(self.0).set(Mode::Pass);
    }
}

/// A running relay that has delivered and settled its first event.
struct ProxiedRelay<'a> {
    _restore_proxy: RestoreProxy<'a>, // dropped before the reader
    site: Site,
    relay: Running,
    reader: Reader,
}

impl<'a> ProxiedRelay<'a> {
    fn start(broker: &'a Kafka, lease: &str, send_timeout: &str) -> ProxiedRelay<'a> {
        let keys = [("LEASE", lease), ("SEND_TIMEOUT", send_timeout), ("DRAIN_TIMEOUT", "1s")];
        ProxiedRelay::with_settings(broker, &keys)
    }

    /// `keys` are settings of `[relay]`, spelled as in environment variables.
    fn with_settings(broker: &'a Kafka, keys: &[(&str, &str)]) -> ProxiedRelay<'a> {
        let topic = topic_name();
        broker.create_topic(&topic, 3, &[]).unwrap();
        // The empty strings add no further settings for the stream or for Kafka.
        let site = to_topic(&broker.bootstrap(), &topic, "", "");
        let site = site.env("RUST_LOG", "info,librdkafka=debug");
        let site = keys.iter().fold(site, |site, (key, value)| site.env(&format!("POSTBOX__RELAY__{key}"), value));

        let relay = site.folder.leading_relay();
        write(&site, 10, 1, 1);
        let mut reader = Reader::new(&broker.bootstrap(), &topic);
        reader.until_in_order(1);
        let fixture = ProxiedRelay { _restore_proxy: RestoreProxy(broker), site, relay, reader };
        fixture.until_settled();
        fixture
    }

    fn until_settled(&self) {
        until("all events are settled", || self.site.folder.status()["pending"] == 0);
    }

    /// Counts the lines of the relay's log that contain `text`.
    fn times_logged(&self, text: &str) -> usize {
        self.relay.stderr.all().iter().filter(|line| line.contains(text)).count()
    }

    fn until_logged(&self, text: &str, times: usize) {
        until(text, || self.times_logged(text) >= times);
    }

    /// Asserts that all events arrive in order within one lease term, and that none is held. Then stops the relay.
    fn assert_delivered(mut self, events: usize) {
        self.reader.until_in_order(events);
        self.until_settled();
        assert_eq!(self.reader.different_events(), events, "a repeat must keep its event's id");
        assert_eq!(self.site.value("SELECT count(*) FROM postbox.held"), "0");
        assert_eq!(self.times_logged("lease acquired"), 1);
        self.relay.stop();
    }
}

fn proxy(broker: &Kafka) -> &TcpProxy {
    broker.proxy().unwrap()
}

#[test]
fn memory_stays_flat_during_an_outage_full_tier() {
    let broker = proxied();
    let fixture = ProxiedRelay::start(&broker, "10s", "3s");

    proxy(&broker).set(Mode::Refuse);
    write(&fixture.site, 100, 2, 20_000);
    fixture.until_logged("pausing the stream", 1);
    let before = fixture.relay.resident_bytes();

    for n in 1..5 {
        write(&fixture.site, 100, n * 20_000 + 1, (n + 1) * 20_000);
    }
    // Two more failed sends give the relay time to read the new events, which it must not load into memory.
    let pauses = fixture.times_logged("pausing the stream");
    fixture.until_logged("pausing the stream", pauses + 2);
    let grown = fixture.relay.resident_bytes().saturating_sub(before);
    assert!(grown < 8 << 20, "{grown} bytes more in memory for 80,000 events more");
    // Only the fixture's first event has been published.
    let status = fixture.site.folder.status();
    assert_eq!((&status["pending"], &status["dead"], &status["retry"]), (&99_999.into(), &0.into(), &0.into()));

    proxy(&broker).set(Mode::Pass);
    fixture.assert_delivered(100_000);
}

#[test]
fn a_broker_slower_than_the_lease_is_waited_for_full_tier() {
    let broker = proxied();
    let fixture =
        ProxiedRelay::with_settings(&broker, &[("LEASE", "3s"), ("SEND_TIMEOUT", "60s"), ("EVENTS_MAX", "25")]);

    // The delay applies in each direction, so a response takes 4 s, while the lease lasts 3 s.
    proxy(&broker).set(Mode::Delay(Duration::from_secs(2)));
    write(&fixture.site, 10, 2, 50);
    fixture.until_settled();

    proxy(&broker).set(Mode::Pass);
    assert_eq!(
        (fixture.times_logged("pausing the stream"), fixture.reader.message_count()),
        (0, 50),
        "nothing is sent twice"
    );
    fixture.assert_delivered(50);
}

/// The next acknowledgement ends an outage. Slow responses after it must not count as a new one.
#[test]
fn a_past_outage_does_not_shorten_timeouts_full_tier() {
    let broker = proxied();
    let fixture = ProxiedRelay::start(&broker, "10s", "60s");

    proxy(&broker).set(Mode::Refuse);
    fixture.until_logged("Connection refused", 4); // from every address that the client knows
    proxy(&broker).set(Mode::Pass);
    write(&fixture.site, 10, 2, 20);
    fixture.until_settled();

    let paused = fixture.times_logged("pausing the stream");
    let messages = fixture.reader.message_count();
    proxy(&broker).set(Mode::Delay(Duration::from_secs(3))); // in each direction
    write(&fixture.site, 10, 21, 40);
    fixture.until_settled();

    proxy(&broker).set(Mode::Pass);
    assert_eq!(
        (fixture.times_logged("pausing the stream"), fixture.reader.message_count()),
        (paused, messages + 20),
        "nothing is sent twice"
    );
    fixture.assert_delivered(40);
}

/// Connecting and fetching the topic's metadata take longer than the sink's initial timeout.
#[test]
fn delivers_with_a_round_trip_of_three_seconds_full_tier() {
    let broker = proxied();
    let topic = topic_name();
    broker.create_topic(&topic, 3, &[]).unwrap();
    let mut reader = Reader::new(&broker.bootstrap(), &topic);
    let _restore_proxy = RestoreProxy(&broker); // dropped before the reader

    proxy(&broker).set(Mode::Delay(Duration::from_millis(1_500))); // in each direction
    let site = to_topic(&broker.bootstrap(), &topic, "", "");
    write(&site, 10, 1, 20);
    let relay = site.folder.leading_relay();
    until("all events are settled", || site.folder.status()["pending"] == 0);

    proxy(&broker).set(Mode::Pass);
    reader.until_in_order(20);
    assert_eq!(reader.message_count(), 20, "nothing is sent twice");
    relay.stop();
}

/// Starts a relay with a backlog of 300 events. Up to 100 are in flight; some are sent, and none is acknowledged.
fn with_a_batch_in_flight<'a>(broker: &'a Kafka, drain_timeout: &str) -> ProxiedRelay<'a> {
    let keys = [("EVENTS_MAX", "100"), ("SEND_TIMEOUT", "10m"), ("DRAIN_TIMEOUT", drain_timeout)];
    let fixture = ProxiedRelay::with_settings(broker, &keys);

    let sent = proxy(broker).request_count(Api::Produce);
    proxy(broker).set(Mode::Silent); // the proxy accepts requests and does not respond
    write(&fixture.site, 10, 2, 301);
    until("the relay sends", || proxy(broker).request_count(Api::Produce) > sent);
    fixture
}

/// Returns the payloads of the events that are recorded as published. Asserts that no held event has used an attempt.
fn recorded(site: &Site) -> BTreeSet<u32> {
    // A held row in the state `done` has been published.
    let tried = "SELECT count(*) FROM postbox.held WHERE state NOT IN ('waiting', 'done') OR attempts > 0";
    assert_eq!(site.value(tried), "0");

    let published = "SELECT o.payload::text
                     FROM postbox.outbox o, postbox.trace(o.event_id) t
                     WHERE t.state = 'published'";
    site.sql(published).iter().map(|row| row[0].parse().unwrap()).collect()
}

#[test]
fn a_drain_that_times_out_exits_with_0() {
    let broker = proxied();
    let ProxiedRelay { site, relay, mut reader, _restore_proxy } = with_a_batch_in_flight(&broker, "1s");

    // `stop` sends SIGTERM, and asserts the exit code 0.
    let stderr = relay.stderr.clone();
    relay.stop();
    proxy(&broker).set(Mode::Pass); // the broker now gets the requests that the relay has abandoned
    stderr.wait_for("stopped at relay.drain_timeout: ");
    assert_eq!(recorded(&site), BTreeSet::from([1]), "the others were not acknowledged");
    until("the abandoned requests arrive", || reader.message_count() > 1);

    let next = site.folder.leading_relay();
    reader.until_in_order(301);
    until("all events are settled", || recorded(&site).len() == 301);
    let duplicates = reader.message_count() - 301;
    assert!((1..=100).contains(&duplicates), "{duplicates} duplicates of 100 events in flight");
    next.stop();
}

#[test]
fn a_drain_settles_exactly_the_acknowledged_events() {
    let broker = proxied();
    let ProxiedRelay { site, mut relay, mut reader, _restore_proxy } = with_a_batch_in_flight(&broker, "1h");

    let stderr = relay.stderr.clone();
    relay.signal("TERM");
    stderr.wait_for("stopping; ");
    proxy(&broker).set(Mode::Pass);
    assert_eq!(relay.wait(), 0);
    stderr.wait_for("stopped: no events are in flight");

    // The topic has the fixture's first event, and between 1 and 100 of those that were in flight.
    let messages = usize::try_from(reader.message_count()).unwrap();
    assert!((2..=101).contains(&messages), "{messages} messages arrived, with 100 events in flight");
    assert_eq!(reader.until_in_order(messages), 0, "no event is duplicated");
    let arrived = reader.until(|_| true).iter().map(|arrived| arrived.payload.parse().unwrap());
    assert_eq!(arrived.collect::<BTreeSet<_>>(), recorded(&site));

    let next = site.folder.leading_relay();
    reader.until_in_order(301);
    until("all events are settled", || recorded(&site).len() == 301);
    assert_eq!(reader.message_count(), 301, "no event is duplicated");
    next.stop();
}

/// A standby connects and gets its producer id in advance, and reconnects after a cut. Its first send needs no setup.
#[test]
fn a_standby_is_ready_to_send() {
    let broker = proxied();
    let mut fixture = ProxiedRelay::start(&broker, "3s", "30s");
    let id_requests = proxy(&broker).request_count(Api::InitProducerId);
    let standby = fixture.site.folder.relay(&[]);
    until("it has a producer id", || proxy(&broker).request_count(Api::InitProducerId) > id_requests);

    let connections = proxy(&broker).accepted();
    proxy(&broker).cut();
    until("both are connected again", || proxy(&broker).accepted() >= connections + 2);
    assert!(!standby.stderr.text().contains("lease acquired"));

    fixture.relay.kill();
    standby.stderr.wait_for("lease acquired");
    let id_requests = proxy(&broker).request_count(Api::InitProducerId);
    write(&fixture.site, 10, 2, 50);
    fixture.reader.until_in_order(50);
    assert_eq!(proxy(&broker).request_count(Api::InitProducerId), id_requests, "the standby reuses its producer id");
    standby.stop();
}

#[test]
fn a_frozen_broker_causes_no_reordering_full_tier() {
    let broker = proxied();
    let fixture = ProxiedRelay::start(&broker, "10s", "3s");

    proxy(&broker).set(Mode::Silent);
    write(&fixture.site, 10, 2, 2_000);
    fixture.until_logged("pausing the stream", 1);
    write(&fixture.site, 10, 2_001, 4_000);
    fixture.until_logged("pausing the stream", 2);

    proxy(&broker).set(Mode::Pass);
    fixture.assert_delivered(4_000);
}

#[test]
fn connections_that_end_before_the_acknowledgement() {
    let broker = proxied();
    let fixture = ProxiedRelay::start(&broker, "10s", "30s");

    // Each round writes the next 100 events. The proxy forwards a request, drops the response, and then returns to `Pass`.
    for n in 1..=10 {
        proxy(&broker).set(Mode::CutAfter { bytes: 0, of: Side::Server });
        write(&fixture.site, 10, n * 100 - 98, n * 100 + 1);
        until("a connection was cut", || proxy(&broker).mode() == Mode::Pass);
    }

    fixture.assert_delivered(1_001);
}

/// The broker accepts a request after the relay's send has timed out.
#[test]
fn a_timed_out_send_is_repeated_with_the_same_id_full_tier() {
    let broker = proxied();
    let fixture = ProxiedRelay::start(&broker, "10s", "1s");

    proxy(&broker).set(Mode::Delay(Duration::from_millis(1_500)));
    let paused = fixture.times_logged("pausing the stream"); // 1 s may be too little for a busy machine
    write(&fixture.site, 10, 2, 20);
    fixture.until_logged("pausing the stream", paused + 1);
    until("the late request is accepted", || fixture.reader.message_count() >= 20);

    proxy(&broker).set(Mode::Pass);
    fixture.until_settled();
    assert!(fixture.reader.message_count() > 20, "it was sent again");
    fixture.assert_delivered(20);
}

/// Writes an event with the payload 0 and its own destination, and returns its id.
fn write_to(site: &Site, key: &str, topic: &str) -> String {
    let sql = format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, destination)
         VALUES ('order', '{key}', 'order.moved', '0', '{topic}')
         RETURNING event_id"
    );
    site.value(&sql)
}

#[test]
fn events_flow_while_four_hundred_topics_are_missing() {
    let topic = topic_name();
    let broker = Kafka::shared();
    broker.create_topic(&topic, 3, &[]).unwrap();
    let quick_retries = "retry = { base = \"50ms\", pause_max = \"500ms\" }";
    let site = to_topic(&broker.bootstrap(), &topic, quick_retries, "");
    let missing = format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, destination)
         SELECT 'order', 'm' || n, 'order.moved', '0', '{topic}-missing-' || n
         FROM generate_series(1, 400) n"
    );
    site.sql(&missing);
    write(&site, 100, 1, 10_000);

    let relay = site.folder.leading_relay();
    let mut reader = Reader::new(&broker.bootstrap(), &topic);
    reader.until_in_order(10_000);

    site.sql(&missing); // these events wait behind the failed ones
    write(&site, 100, 10_001, 20_000);
    reader.until_in_order(20_000);
    until("the events of the missing topics are held", || {
        let status = site.folder.status();
        status["pending"] == 0 && status["retry"] == 400 && status["waiting"] == 400
    });

    // A missing topic uses no attempt. The error's hint has the command that creates the topic.
    let named = "SELECT count(*)
                 FROM postbox.held h
                 JOIN postbox.outbox o ON o.id = h.id
                 WHERE h.state = 'retry' AND h.attempts = 0 AND h.error LIKE '%--topic ' || o.destination || ' %'";
    assert_eq!(site.value(named), "400", "each error names its topic");
    assert_eq!(reader.different_events(), 20_000);
    relay.stop();
}

#[test]
fn a_failing_key_blocks_no_other() {
    let topic = topic_name();
    let missing = topic_name();
    let broker = Kafka::shared();
    broker.create_topic(&topic, 3, &[]).unwrap();
    let quick_retries = "retry = { base = \"50ms\", pause_max = \"500ms\" }";
    let site = to_topic(&broker.bootstrap(), &topic, quick_retries, "");
    // `write` gives 20 events to each of the keys `a0` to `a999`. Those of `a0` wait behind this one, whose topic is
    // missing.
    let id = write_to(&site, "a0", &missing);
    write(&site, 1_000, 1, 20_000);

    let relay = site.folder.leading_relay();
    let mut reader = Reader::new(&broker.bootstrap(), &topic);
    reader.until_in_order(999 * 20);

    write(&site, 1_000, 20_001, 22_000); // the relay already knows that a0 is failing
    reader.until_in_order(999 * 22);
    until("the key's events wait", || site.folder.status()["waiting"] == 22);
    assert_eq!(site.folder.status()["retry"], 1);
    assert_eq!(reader.different_events(), 999 * 22, "no event of the failing key was sent");

    broker.create_topic(&missing, 3, &[]).unwrap();
    reader.until_in_order(22_000);
    Reader::new(&broker.bootstrap(), &missing).until_in_order(1);
    until("all events are settled", || site.folder.status()["pending"] == 0);
    assert_eq!(site.folder.json(&["trace", &id, "--json"])[0]["state"], "published");
    relay.stop();
}
