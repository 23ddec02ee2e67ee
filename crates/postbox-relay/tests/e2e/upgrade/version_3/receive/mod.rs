//! Consumers: their queues on both databases, and receivers that were stopped in the middle of their topics.

mod brokers;
mod queue;

use super::{VERSION, restore_on_mysql, run_on_mysql};
use crate::harness::Folder;
use crate::postgres::{execute, fresh};
use postbox_testkit::services::{MariaDb, PgVersion, Postgres};
use serde_json::Value;

/// A restored database with receive queues.
struct Database {
    name: String,
    url: String,
    is_mysql: bool,
}

/// A row of `take`. The fixtures name their events by their types.
struct Taken {
    lease: String,
    event_id: String,
    name: String,
    aggregate_id: String,
    headers: Value,
    payload: String,
    attempts: u32,
}

impl Database {
    fn on_postgres(fixture: &str) -> Database {
        let (_, name) = fresh();
        let url = Postgres::shared(PgVersion::installed()).url(&name);
        let database = Database { name, url, is_mysql: false };

        database.sql(&VERSION.unzip(&format!("{fixture}.sql.gz")));
        // This server could give a stored transaction id to the transaction that completes the lease.
        database.sql("UPDATE postbox.queue_lease SET taken_by = '3'");
        database.refresh_times("now()");
        database
    }

    fn on_mysql(fixture: &str) -> Database {
        let name = restore_on_mysql(fixture);
        let url = MariaDb::shared().url(&name);
        let database = Database { name, url, is_mysql: true };

        database.refresh_times("utc_timestamp()");
        database
    }

    /// Makes everything recent. Open leases and backoffs then last until a test ends them.
    fn refresh_times(&self, now: &str) {
        self.sql(&format!(
            "UPDATE postbox.inbox
             SET accepted_at = {now};

             UPDATE postbox.queue
             SET received_at = {now};

             UPDATE postbox.queue_lease
             SET expires_at = '2200-01-01';

             UPDATE postbox.queue_lane
             SET due_at = {now}
             WHERE due_at < '9999-01-01'"
        ));
        self.end_backoffs_on("2200-01-01");
    }

    fn end_backoffs_on(&self, date: &str) {
        self.sql(&format!(
            "UPDATE postbox.queue
             SET retry_at = '{date}'
             WHERE retry_at IS NOT NULL;

             UPDATE postbox.queue_lane
             SET due_at = '{date}'
             WHERE due_at < '9999-01-01'
               AND lane IN (SELECT lane FROM postbox.queue WHERE retry_at IS NOT NULL)"
        ));
    }

    fn schema(&self) -> &str {
        if self.is_mysql { &self.name } else { "postbox" }
    }

    fn sql(&self, sql: &str) -> Vec<Vec<String>> {
        if self.is_mysql {
            let rows = run_on_mysql(&self.name, &sql.replace("postbox.", ""));
            rows.lines().map(|row| row.split('\t').map(Into::into).collect()).collect()
        } else {
            let rows = execute(&self.name, sql);
            rows.into_iter().map(|row| row.into_iter().map(Option::unwrap_or_default).collect()).collect()
        }
    }

    /// Adds up counters of `queue_receiver` over all consumers.
    fn sum(&self, counters: &str) -> usize {
        self.sql(&format!("SELECT sum({counters}) FROM postbox.queue_receiver"))[0][0].parse().unwrap()
    }

    fn take(&self, consumer: &str) -> Vec<Taken> {
        let call = if self.is_mysql { "CALL" } else { "SET bytea_output = 'escape'; SELECT * FROM" };
        let rows = self.sql(&format!("{call} postbox.take('{consumer}', 100)"));

        let taken = |row: Vec<String>| {
            let columns = row.first_chunk().unwrap().clone();
            let [lease, event_id, name, _, aggregate_id, _, _, _, headers, payload, _, attempts] = columns;
            let headers = headers.parse().unwrap();
            let attempts = attempts.parse().unwrap();
            Taken { lease, event_id, name, aggregate_id, headers, payload, attempts }
        };
        rows.into_iter().map(taken).collect()
    }

    fn complete(&self, lease: &str) {
        self.sql(&format!("SELECT postbox.complete('{lease}')"));
    }

    /// Applies all due events, as a worker does. They must be exactly the expected ones, which are listed by aggregate
    /// and then in order.
    fn applies(&self, consumer: &str, expected: &[&str]) -> Vec<Taken> {
        let mut applied = Vec::new();
        while applied.len() <= expected.len() {
            let batch = self.take(consumer);
            let Some(first) = batch.first() else { break };
            self.complete(&first.lease);
            applied.extend(batch);
        }

        applied.sort_by_key(|event| event.aggregate_id.clone());
        assert_eq!(Vec::from_iter(applied.iter().map(|event| &event.name)), expected);
        applied
    }
}

fn status(folder: &Folder, consumer: &str) -> Value {
    let all = folder.json(&["status", "--json"]);
    all.as_array().unwrap().iter().find(|row| row["consumer"] == consumer).unwrap().clone()
}
