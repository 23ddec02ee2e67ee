//! Early takeover on PostgreSQL: a standby acquires the lease of a disconnected relay before it expires. The lease lasts
//! much longer than any wait here, so every takeover is an early one.
//!
//! The lease is the lock that lets one relay send, and its epoch increases with each acquisition. The send window is the
//! short time after a renewal in which the holder may have sends in flight. `names` returns each printed event's
//! aggregate id and payload, such as `a1`. `write(site, keys, from, to)` commits the events numbered `from..=to`,
//! spread over `keys` aggregates.

use crate::support::harness::{Running, until};
use crate::support::lease;
use crate::support::site::{Server, Site, extends_site};
use crate::table::{messages, names};
use postbox_testkit::services::{PgOptions, PgVersion, Postgres, TcpProxy};

const TABLE: &str =
    "CREATE TABLE outbox (id serial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text,
    payload jsonb, published_at timestamptz)";

#[derive(Clone, Copy, PartialEq)]
enum Source {
    Outbox,
    Table,
    Wal,
}

/// A site with one of the sources.
struct SourceSite {
    site: Site,
    source: Source,
}

extends_site!(SourceSite);

impl SourceSite {
    /// `stream` has further keys of a stream that prints.
    fn new(source: Source, stream: &str) -> SourceSite {
        let site = match source {
            Source::Wal => {
                Site::on_own_server(Postgres::start_with(PgVersion::installed(), &PgOptions::default()).unwrap())
            }
            _ => Site::new(Server::Postgres),
        };

        let keys = match source {
            Source::Outbox => "",
            Source::Table => "type = 'table'\n[source.table]\nname = 'outbox'",
            Source::Wal => "type = 'wal'\n[source.wal]\ntable = 'outbox'\nallow_unbounded_wal = true",
        };
        let config =
            format!("[source]\n{keys}\n[relay]\nlease = '{}'\n[stream.main]\nsink = 'stdout'\n{stream}", lease::LONG);
        site.write_config(&config);

        site.sql(TABLE);
        site.folder.ok(&["migrate"]);
        SourceSite { site, source }
    }

    fn lease_table(&self) -> &'static str {
        if self.source == Source::Outbox { "postbox.lease" } else { "postbox.table_lease" }
    }

    /// Writes the events `first..=last` of the aggregate `a`.
    fn publish(&self, first: u32, last: u32) {
        let table = if self.source == Source::Outbox { "postbox.outbox" } else { "outbox" };
        self.sql(&format!(
            "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', 'a', 'order.placed', to_json(n)
             FROM generate_series({first}, {last}) n"
        ));
    }

    /// Waits until every lease has a send window, without which its holder would keep it for the full time.
    fn wait_for_windows(&self) {
        let sql = format!("SELECT bool_and((window_epoch = epoch) IS TRUE) FROM {}", self.lease_table());
        self.wait_for_sql(&sql, "t");
    }

    fn leader(&self) -> Running {
        let relay = self.folder.leading_relay();
        self.wait_for_windows();
        relay
    }

    /// `status` must give this reason for a standby's wait, as text and in its JSON.
    #[track_caller]
    fn assert_explained(&self, is_early: bool, cause: &str) {
        let status = self.folder.status();
        let text = self.folder.ok(&["status"]).stdout;

        assert_eq!(status["early_takeover"], is_early, "{status}");
        assert!(status["standby_waits"].as_str().is_some_and(|waits| waits.contains(cause)), "{status}");
        assert!(text.contains(cause) && text.contains("a standby waits until the lease expires"), "{text}");
    }

    /// Waits until a standby has tried to acquire the lease after this call began.
    fn wait_for_attempt(&self) {
        // The pattern matches a standby's queries of the lease: the first part for the outbox, and the second for a table.
        let begin = self.value("SELECT clock_timestamp() + interval '500 ms'");
        let attempts = format!(
            "SELECT count(*) > 0
             FROM pg_stat_activity
             WHERE datname = current_database() AND query_start > '{begin}'
               AND application_name IN ('postbox settler', 'postbox table') AND query ~ 'greatest.until, closed|ORDER BY stream'"
        );
        self.wait_for_sql(&attempts, "t");
    }
}

fn crash(mut relay: Running) {
    relay.signal("KILL");
    // As in a shell, the exit code is 128 plus the signal's number.
    assert_eq!(relay.wait(), 128 + 9);
}

/// Waits until the relay has printed this event of the aggregate `a`.
fn wait_for_event(relay: &Running, number: u32) {
    let is_event = |line: &String| line.parse::<serde_json::Value>().unwrap()["payload"] == number;
    relay.stdout.wait_until(|lines| lines.iter().any(is_event));
}

fn a_standby_and_a_restarted_relay_take_over(source: Source) {
    let site = SourceSite::new(source, "");
    let first = site.leader();
    let standby = site.folder.relay(&[]);
    site.publish(1, 1);
    assert_eq!(names(&first, 1), "a1");

    crash(first);
    site.publish(2, 2);
    wait_for_event(&standby, 2);
    standby.stderr.wait_for("the lease holder has disconnected");

    crash(standby);
    let restarted = site.folder.relay(&[]);
    site.publish(3, 3);
    wait_for_event(&restarted, 3);
}

#[test]
fn a_killed_relay_is_replaced_early() {
    a_standby_and_a_restarted_relay_take_over(Source::Outbox);
}

#[test]
fn a_killed_relay_of_a_table_is_replaced_early() {
    a_standby_and_a_restarted_relay_take_over(Source::Table);
}

#[test]
fn a_killed_relay_of_the_wal_is_replaced_early() {
    a_standby_and_a_restarted_relay_take_over(Source::Wal);
}

#[test]
fn the_shards_of_a_killed_relay_move_early() {
    let site = SourceSite::new(Source::Outbox, "shards = 4");
    let first = site.folder.leading_relay();
    let _second = site.folder.relay(&[]);
    let owners = "SELECT count(DISTINCT owner) || ' own ' || count(owner) FROM postbox.lease";
    site.wait_for_sql(owners, "2 own 4");
    site.wait_for_windows();

    crash(first);
    site.wait_for_sql(owners, "1 own 4");
}

/// The server closes the leader's connections, and the leader never learns it.
fn a_disconnected_relay_stops_sending(source: Source) {
    const EVENTS: u32 = 300;

    let site = SourceSite::new(source, "rate_max = 20");
    let proxy = TcpProxy::start(site.postgres().port()).unwrap();
    let url = format!(
        "postgres://postgres@127.0.0.1:{}/{}?sslmode=disable&application_name=cut",
        proxy.port(),
        site.database
    );

    site.publish(1, EVENTS);
    let cut_off = Running::new(site.folder.command(&["relay"]).env("DATABASE_URL", url).spawn().unwrap());
    messages(&cut_off, 1);

    proxy.hang();
    site.sql(
        "SELECT count(pg_terminate_backend(pid))
         FROM pg_stat_activity
         WHERE datname = current_database() AND application_name = 'cut'",
    );
    let standby = site.folder.relay(&[]);
    wait_for_event(&standby, EVENTS);

    // Both relays send at the same rate, so the first would have finished by now.
    let sent = cut_off.stdout.all().len();
    assert!(sent < EVENTS as usize, "the relay has sent all {sent} events without its lease");
}

#[test]
fn a_relay_that_is_cut_off_stops_sending() {
    a_disconnected_relay_stops_sending(Source::Outbox);
}

#[test]
fn a_relay_of_a_table_that_is_cut_off_stops_sending() {
    a_disconnected_relay_stops_sending(Source::Table);
}

/// Checks each case in which an early takeover is unsafe. `in_flight` names the lease's column for the event in flight.
fn the_full_wait_is_kept(source: Source, in_flight: &str) {
    let site = SourceSite::new(source, "");
    let table = site.lease_table();
    let leader = site.leader();
    let epoch = || site.value(&format!("SELECT epoch FROM {table}"));
    let first_epoch = epoch();
    // A send window counts only if it belongs to the current epoch, and the server has not restarted since it was stored.
    let update_lease = |window_epoch: &str, server_started: &str, event: &str| {
        site.sql(&format!(
            "UPDATE {table} SET window_epoch = {window_epoch}, server_started = {server_started}, {in_flight} = {event}"
        ));
    };
    let this_server = "pg_postmaster_start_time()";

    let healthy = &site.folder.json(&["status", "--json"])[0];
    assert!(healthy["early_takeover"] == true && healthy["standby_waits"].is_null(), "{healthy}");

    leader.signal("STOP");
    if source == Source::Outbox {
        site.sql("DELETE FROM postbox.relay"); // otherwise the standby would not even try
    }
    let standby = site.folder.relay(&[]);
    let assert_waits = |case: &str| {
        site.wait_for_attempt();
        assert_eq!(epoch(), first_epoch, "{case}");
    };
    assert_waits("the holder is suspended, and still connected");

    let duration = if source == Source::Outbox { "lasts" } else { "duration" };
    site.sql(&format!("UPDATE {table} SET {duration} = 3 * {duration}")); // as if two thirds of it had passed
    site.assert_explained(true, "stopped renewing its lease, but is still connected");

    update_lease("epoch - 1", this_server, "NULL");
    crash(leader);
    assert_waits("the holder is an older relay, which stores no window");
    site.assert_explained(false, "holds no advisory lock");

    update_lease("epoch", "now() - interval '1 year'", "NULL");
    assert_waits("the server has restarted or failed over");
    site.assert_explained(false, "restarted or failed over");

    // After repeated crashes, a relay records each event before it sends it, to find the cause. That is poison isolation.
    // The column has the event's id and its replay number.
    update_lease("epoch", this_server, "'1/0'");
    assert_waits("a crash would be blamed on an event");
    site.assert_explained(false, "one event at a time");

    update_lease("epoch", this_server, "'0/0'"); // what poison isolation leaves behind
    standby.stderr.wait_for("lease acquired");
}

#[test]
fn a_standby_waits_for_the_lease_unless_it_is_sure() {
    the_full_wait_is_kept(Source::Outbox, "hand");
}

#[test]
fn a_standby_of_a_table_waits_for_the_lease_unless_it_is_sure() {
    the_full_wait_is_kept(Source::Table, "in_flight");
}

#[test]
fn a_role_without_advisory_locks_still_relays() {
    let site = SourceSite::new(Source::Outbox, "");
    let role = format!("relay_{}", site.database);
    site.sql(&site.folder.ok(&["migrate", "--print", "--roles", &format!("writer_{},{role}", site.database)]).stdout);
    site.sql(&format!(
        "ALTER ROLE {role} LOGIN; REVOKE EXECUTE ON FUNCTION pg_advisory_lock_shared(int, int) FROM PUBLIC"
    ));

    let url = site.url.replace("//postgres@", &format!("//{role}@"));
    let relay = Running::new(site.folder.command(&["relay"]).env("DATABASE_URL", url).spawn().unwrap());
    site.publish(1, 1);
    assert_eq!(names(&relay, 1), "a1");
    // A relay without the lock must store no window, or a standby would take it for disconnected.
    assert_eq!(site.value("SELECT count(window_epoch) FROM postbox.lease"), "0");
    site.assert_explained(false, "pg_advisory_lock_shared");
}

/// A pause starts a new lease term on a new connection. The standby must not mistake that reconnection for a crash.
#[test]
fn pausing_a_table_beside_a_standby_counts_no_crash() {
    let mut site = SourceSite::new(Source::Table, "");
    site.folder.set_env(lease::VARIABLE, "6s"); // a pause takes effect at the next renewal
    let leader = site.leader();
    let _standby = site.folder.relay(&[]);
    site.wait_for_attempt();

    for (command, logged) in [("pause", "stream paused"), ("resume", "stream resumed")] {
        site.folder.ok(&[command, "main"]);
        leader.stderr.wait_for(logged);
    }

    assert_eq!(site.value("SELECT crashes FROM postbox.table_lease"), "0");
}

/// The leader's sends are queued in the Kafka client when a standby takes over. The leader can then reach Kafka again.
#[test]
fn a_replaced_relay_transmits_nothing_that_it_has_queued() {
    use crate::kafka::{Reader, to_topic, topic_name, write};
    use postbox_testkit::services::{Kafka, Mode};

    let direct = Kafka::shared();
    let proxied = Kafka::behind_proxy().unwrap();
    let topic = topic_name();
    direct.create_topic(&topic, 3, &[]).unwrap();
    let site = to_topic(&direct.bootstrap(), &topic, "", "").env(lease::VARIABLE, lease::LONG);
    let database = &site.database;
    let mut reader = Reader::new(&direct.bootstrap(), &topic);

    let proxy = TcpProxy::start(site.postgres().port()).unwrap();
    let url = format!("postgres://postgres@127.0.0.1:{}/{database}?sslmode=disable&application_name=cut", proxy.port());
    let mut command = site.folder.command(&["relay"]);
    command.env("DATABASE_URL", url).env("POSTBOX__STREAM__MAIN__KAFKA__BROKERS", proxied.bootstrap());
    let leader = Running::new(command.spawn().unwrap());
    write(&site, 1, 1, 1);
    until("the first event is recorded", || site.folder.status()["pending"] == 0);

    proxied.proxy().unwrap().set(Mode::Refuse);
    write(&site, 1, 2, 2);
    let address = crate::monitoring::address(&leader);
    let batches = "postbox_sent_batches_total{stream=\"main\",shard=\"0\",sink=\"kafka\"}";
    until("the second is in the client", || crate::monitoring::metrics(&address)[batches] >= 2.0);

    proxy.hang();
    site.sql(
        "SELECT pg_terminate_backend(pid)
         FROM pg_stat_activity
         WHERE datname = current_database() AND application_name = 'cut'",
    );
    let _standby = site.folder.relay(&[]);
    write(&site, 1, 3, 3);
    reader.until_in_order(3);

    // The leader has given up its send before the standby began, because either its send window ended or the send failed.
    let log = leader.stderr.text();
    assert!(log.contains("cancelled a send") || log.contains("sink unavailable"), "{log}");

    proxied.proxy().unwrap().set(Mode::Pass);
    write(&site, 1, 4, 4);
    reader.until_in_order(4);
    // `until_in_order` ignores duplicates. This includes them, to catch a late copy of event 2 from the old leader.
    let payloads = Vec::from_iter(reader.until(|_| true).iter().map(|arrived| arrived.payload.clone()));
    assert!(payloads.is_sorted(), "{payloads:?}");
}
