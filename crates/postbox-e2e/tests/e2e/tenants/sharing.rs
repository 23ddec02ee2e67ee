//! Tests how tenants share a server's connections, and how several relays divide the tenants.
//!
//! A turn is the time in which the relay serves a tenant, and holds connections for it. The metric's state `elsewhere`
//! counts the tenants of other relays. `publish("a", 1)` writes the payload 1 for the tenant `a`. `delivered(relay, n)`
//! waits for n messages, and returns all so far as `TENANT:PAYLOAD`.

use super::{Layout, Platform, delivered, messages, tenant_of};
use crate::monitoring::{address, metrics};
use crate::support::harness::{Running, until};
use crate::support::lease;
use postbox_testkit::services::{PgVersion, Postgres};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};

const TENANTS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

on_both_servers! {
    two_relays_divide_the_tenants_and_replace_each_other
}

/// The tenants whose events the relay has printed so far.
fn served(relay: &Running) -> BTreeSet<String> {
    messages(relay, 0).iter().map(tenant_of).collect()
}

fn two_relays_divide_the_tenants_and_replace_each_other(platform: &Platform) {
    platform.add(&TENANTS);
    // The survivor may have to wait for a lease of the relay that is killed.
    let start =
        || Running::new(platform.folder.command(&["relay"]).env(lease::VARIABLE, lease::SHORT).spawn().unwrap());
    let relays = [start(), start()];

    let elsewhere = |relay| metrics(&address(relay))["postbox_listed_tenants{state=\"elsewhere\"}"];
    until("each relay has some of the tenants", || {
        let counts = relays.each_ref().map(elsewhere);
        counts[0] + counts[1] == 6.0 && !counts.contains(&0.0)
    });

    let [killed, survivor] = relays;
    until("both relays deliver", || {
        for tenant in TENANTS {
            platform.publish(tenant, 1);
        }
        !served(&killed).is_empty() && !served(&survivor).is_empty()
    });

    killed.kill();
    for tenant in TENANTS {
        platform.publish(tenant, 2);
    }
    until("the survivor serves every tenant", || {
        let last = messages(&survivor, 0).into_iter().filter(|message| message["payload"] == 2);
        BTreeSet::from_iter(last.map(|message| tenant_of(&message))).len() == TENANTS.len()
    });
    survivor.stop();
}

/// `connections_max` has room for one tenant at a time, and all of them stay busy.
#[test]
fn busy_tenants_take_turns_within_the_budget() {
    let platform = Platform::new(Layout::Databases);
    // A turn reserves five connections, probes two, and the listing one.
    platform.configure("connections_max = 8", "");
    let busy = &TENANTS[..3];
    platform.add(busy);
    let relay = platform.folder.relay(&[]);

    let is_done = AtomicBool::new(false);
    let peak = AtomicU32::new(0);
    let rounds = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut rounds = 0;
            while !is_done.load(SeqCst) {
                rounds += 1;
                for tenant in busy {
                    platform.publish(tenant, rounds);
                }
                peak.fetch_max(platform.connections(), SeqCst);
            }
            rounds
        });

        // Each turn acquires the lease, so a second acquisition shows that the tenant gave way and came back.
        let has_had_turns =
            |tenant: &&str| relay.stderr.text().matches(&format!("acquired stream=main@{tenant}")).count() >= 2;
        // `until` would panic before the writer is stopped, and the scope would then wait for ever.
        let has_rotated = crate::support::harness::eventually(|| busy.iter().all(has_had_turns));
        is_done.store(true, SeqCst);
        assert!(has_rotated, "{}", relay.stderr.text());
        writer.join().unwrap()
    });

    let expected = busy.iter().flat_map(|tenant| (1..=rounds).map(move |round| format!("{tenant}:{round}")));
    assert_eq!(delivered(&relay, busy.len() * rounds as usize), Vec::from_iter(expected).join(" "));
    // The lower bound shows that the samples saw a turn's connections at all.
    assert!((3..=8).contains(&peak.load(SeqCst)), "{peak:?}");
    relay.stop();
}

#[test]
fn locked_tenants_delay_no_other() {
    let platform = Platform::new(Layout::Databases);
    platform.add(&TENANTS[..4]);

    let lock = |tenant: &str| {
        let database = platform.database(tenant);
        let sql = "LOCK TABLE postbox.outbox; SELECT pg_sleep(600)";
        std::thread::spawn(move || drop(Postgres::shared(PgVersion::installed()).execute(&database, sql)))
    };
    let lockers = ["a", "b", "c"].map(lock);
    let sleepers = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    until("the tables are locked", || platform.sql(&format!("SELECT count(*) {sleepers}")) == "3");

    let relay = platform.folder.relay(&[]);
    // The relay names a tenant in its log once that tenant is failing.
    relay.stderr.wait_for("tenant=c");
    platform.publish("d", 1);
    assert_eq!(delivered(&relay, 1), "d:1");

    platform.sql(&format!("SELECT pg_terminate_backend(pid) {sleepers}"));
    for locker in lockers {
        locker.join().unwrap();
    }

    platform.publish("a", 1);
    assert_eq!(delivered(&relay, 2), "a:1 d:1");
    relay.stop();
}

/// Only one tenant per server gets a turn for retention at a time. The shared relay cannot get the lease of `dedicated`, so
/// it must not keep that turn while it waits.
#[test]
fn a_dedicated_relay_blocks_no_other_tenants_retention() {
    let platform = Platform::new(Layout::Databases);
    platform.configure("", "[source]\nretention = '4s'");
    platform.add(&["a", "dedicated"]);
    let dedicated = platform.folder.relay(&["--tenant", "dedicated"]);
    dedicated.stderr.wait_for("lease acquired");

    let shared = platform.folder.relay(&[]);
    platform.publish("a", 1);
    platform.publish("dedicated", 1);

    assert_eq!(delivered(&shared, 1), "a:1");
    assert_eq!(delivered(&dedicated, 1), "dedicated:1");
    until("the event has expired", || platform.sql_of("a", "SELECT count(*) FROM SCHEMA.outbox") == "0");
    shared.stop();
    dedicated.stop();
}
