//! Database failover with streaming replication: the primary crashes, and the standby is promoted. The relay's URL lists
//! both hosts, so it must reconnect without a restart.
//!
//! An event is settled once the relay has recorded its outcome. A cursor row is the relay's saved position in the outbox.

use crate::support::harness::{Folder, Running, until};
use postbox_testkit::services::{PgVersion, Postgres};

/// A primary and its standby, and a relay that knows both.
struct Pair {
    primary: Postgres,
    standby: Postgres,
    folder: Folder,
    relay: Running,
    database: String,
}

impl Pair {
    fn start() -> Pair {
        let primary = Postgres::start(PgVersion::installed()).unwrap();
        let database = primary.create_database().rsplit('/').next().unwrap().to_owned();
        let standby = primary.standby(None).unwrap();

        let hosts = format!("127.0.0.1:{},127.0.0.1:{}", primary.port(), standby.port());
        let url = format!("postgres://postgres@{hosts}/{database}?target_session_attrs=read-write");
        let folder = Folder::new().env("DATABASE_URL", &url);
        folder.ok(&["migrate"]);
        let relay = folder.leading_relay();
        Pair { primary, standby, folder, relay, database }
    }

    fn publish(&self, n: u32) -> String {
        let event = ["publish", "order", "1", "order.moved", &n.to_string()];
        self.folder.ok(&event).stdout.trim().to_owned()
    }

    fn wait_until_published(&self, id: &str) {
        self.relay.stdout.wait_for(id);
        until("the event is settled", || self.folder.json(&["trace", id, "--json"])[0]["state"] == "published");
    }

    /// Waits until the standby has replayed all WAL, including the relay's asynchronous commits.
    fn wait_for_standby(&self) {
        let sql = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_insert_lsn()";
        until("the standby has caught up", || {
            self.primary.execute("postgres", sql).unwrap()[0][0].as_deref() == Some("1")
        });
    }

    fn fail_over(&mut self) {
        self.primary.crash().unwrap();
        self.standby.execute("postgres", "SELECT pg_promote()").unwrap();
    }
}

#[test]
fn a_promotion_is_followed_without_a_restart() {
    let mut pair = Pair::start();
    let before = pair.publish(1);
    pair.wait_until_published(&before);
    pair.wait_for_standby();

    pair.fail_over();
    let after = pair.publish(2);
    pair.wait_until_published(&after);

    let stdout = pair.relay.stdout.clone();
    pair.relay.stop();
    assert_eq!(stdout.all().len(), 2, "no duplicates: {}", stdout.text());
}

/// The standby lacks the newest events and cursor rows, so it assigns their ids a second time.
#[test]
fn promoting_a_lagging_standby_skips_no_event() {
    let mut pair = Pair::start();
    let before = pair.publish(1);
    pair.wait_until_published(&before);
    pair.wait_for_standby();

    pair.standby.execute("postgres", "ALTER SYSTEM SET primary_conninfo = ''").unwrap();
    pair.standby.execute("postgres", "SELECT pg_reload_conf()").unwrap();
    let streaming = "SELECT count(*) FROM pg_stat_replication";
    until("replication has stopped", || {
        pair.primary.execute("postgres", streaming).unwrap()[0][0].as_deref() == Some("0")
    });

    // A sequence logs 32 values in advance, so the promoted standby skips that many ids. The primary must use more than 32
    // for any id to be assigned twice.
    let unreplicated: Vec<String> = (2..50).map(|n| pair.publish(n)).collect();
    pair.wait_until_published(unreplicated.last().unwrap());

    pair.fail_over();
    let after: Vec<String> = (50..60).map(|n| pair.publish(n)).collect();
    for id in &after {
        pair.wait_until_published(id);
    }

    // The old primary had reached id 49.
    let reuses_ids = "SELECT max(id) <= 49 FROM postbox.outbox";
    assert_eq!(pair.standby.execute(&pair.database, reuses_ids).unwrap()[0][0].as_deref(), Some("t"));
    let stdout = pair.relay.stdout.clone();
    pair.relay.stop();
    let lines = stdout.all();
    let position = |id: &String| lines.iter().position(|line| line.contains(id.as_str())).unwrap();
    assert!(after.iter().map(position).is_sorted(), "{}", stdout.text());
}
