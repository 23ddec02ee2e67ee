//! What operators run beside a backlog, and an idle worker's poll, must cost the same when that backlog is ten times as long.

use super::database::Database;
use super::{BILLING, QUEUE, drained_queue, enqueue};
use crate::dashboard::Client;
use crate::support::harness::Folder;
use postbox_testkit::services::PgVersion;
use serde_json::json;
use std::ops::RangeInclusive;

/// Both exceed the events that `status` counts exactly.
const SHORT: u64 = 12_000;
const LONG: u64 = 10 * SHORT;
const DEAD: u64 = 20;

/// `ID` stands for the id of an event.
const COMMANDS: [&str; 8] = [
    "status",
    "check",
    "trace ID",
    "events show ID",
    "events list --consumer billing",
    "events list --consumer billing --state dead",
    "events retry --consumer billing --state dead --dry-run",
    "events discard ID --consumer billing --dry-run",
];
const CALLS: [&str; 4] = ["events", "events?stream=billing", "events/ID", "dead-letters"];

/// Queues an event of the type `placed` for each of these aggregates. They arrived a thousand at a time, a day ago.
fn fill(database: &Database, numbers: RangeInclusive<u64>) {
    let (first, last) = numbers.into_inner();
    let (hash, rows, arrival) = match database {
        Database::Postgres(_) => (
            "md5(seq::text)::uuid",
            format!("generate_series({first}, {last}) seq"),
            "now() - interval '1 day' + seq / 1000 * interval '1 s'",
        ),
        Database::MySql(_) => (
            "unhex(left(sha2(seq, 256), 32))",
            // A recursion ends after a thousand rows.
            format!(
                "(WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i * i < {last})
                  SELECT high.i * (SELECT count(*) FROM n) + low.i AS seq
                  FROM n AS high, n AS low
                  HAVING seq BETWEEN {first} AND {last}) AS numbers"
            ),
            "utc_timestamp() - INTERVAL 1 DAY + INTERVAL seq DIV 1000 SECOND",
        ),
    };

    database.sql(&format!(
        "INSERT INTO postbox.queue (consumer, lane, id, event_id, state, is_raw, received_at, schema_version, topic,
           event_type, aggregate_type, aggregate_id, content_type, headers)
         SELECT 'billing', {hash}, seq, {hash}, 'new', FALSE, {arrival}, 1, 'order',
           'placed', 'order', concat(seq), 'application/json', '{{}}'
         FROM {rows};
         INSERT INTO postbox.queue_lane (consumer, lane, head, due_at)
         SELECT 'billing', {hash}, seq, {arrival}
         FROM {rows}"
    ));
}

/// The cost of each command, and of each of the dashboard's calls. Its overview is the relay's sample, which `status` shares.
fn costs(database: &Database, folder: &Folder, id: &str) -> Vec<u64> {
    let of_command = |command: &str| {
        let command = command.replace("ID", id);
        let exited = folder.run(&Vec::from_iter(command.split(' ')));
        assert!(matches!(exited.code, Some(0 | 3)), "{command}: {}", exited.stderr);
    };
    let mut costs = Vec::from(COMMANDS.map(|command| database.cost(|| of_command(command))));

    let dashboard = folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let client = Client::of(&dashboard);
    costs.extend(CALLS.map(|call| database.cost(|| drop(client.get(&call.replace("ID", id))))));
    costs
}

fn commands_are_flat(database: &Database) {
    let folder = drained_queue(database);
    enqueue(database, &folder, "paid", DEAD);
    database.sql("UPDATE postbox.queue SET state = 'dead', attempts = 1, error = 'it failed'");

    let listed = folder.json(&["events", "list", "--consumer", "billing", "--json"]);
    let id = listed[0]["event_id"].as_str().unwrap();

    fill(database, 1..=SHORT);
    let beside_short = costs(database, &folder, id);
    fill(database, SHORT + 1..=LONG);
    let beside_long = costs(database, &folder, id);

    for (name, (short, long)) in COMMANDS.iter().chain(&CALLS).zip(beside_short.into_iter().zip(beside_long)) {
        assert!((1..=2 * short).contains(&long), "{name}: {short}, and then {long}");
    }

    // The few dead and waiting events and the oldest event's age stay exact, although that event waits.
    database.sql(&format!("UPDATE postbox.queue_lane SET due_at = '9999-12-31' WHERE head IN (1, 2, {LONG})"));
    let status = folder.run(&["status", "--json"]).stdout.parse::<serde_json::Value>().unwrap();
    let billing = status.as_array().unwrap().last().unwrap();
    let pending = billing["pending"].as_u64().unwrap();

    assert!((LONG * 3 / 4..=LONG * 5 / 4).contains(&pending), "{billing}");
    assert_eq!(json!([billing["dead"], billing["waiting"], billing["estimated"]]), json!([DEAD, 3, ["pending"]]));
    assert!(billing["lag_s"].as_f64() >= Some(86_400.0), "{billing}");
    assert!(folder.run(&["status"]).stdout.contains(&format!("about {pending}")));

    // One failing event is found among the many that failed lists have left to run alone.
    database.sql(&format!(
        "UPDATE postbox.queue SET state = 'suspect' WHERE id <= {SHORT};
         UPDATE postbox.queue SET retry_at = received_at WHERE id = {SHORT}"
    ));
    assert!(folder.run(&["check"]).stdout.contains("failing events: 1\n"));

    // The hint of `check` holds: only `repair` finds the damage among the newest events.
    database.sql(&format!("DELETE FROM postbox.queue_lane WHERE head = {LONG}"));
    assert!(folder.run(&["check"]).stdout.contains("`postbox repair` examines all"));
    folder.ok(&["repair", "--yes"]);
    assert_eq!(database.count(&format!("queue_lane WHERE head = {LONG}")), 1);

    database.sql("DELETE FROM postbox.queue_lane WHERE head = 1");
    assert!(folder.run(&["check"]).stdout.contains("has events outside its lanes"));
}

/// The program `placed` has a backlog, and the program `paid` of the same consumer has nothing to do.
fn an_idle_worker_is_flat(database: &Database) {
    let folder = database.install(&format!("{QUEUE}{BILLING}"));
    let is_postgres = matches!(database, Database::Postgres(_));

    // A procedure has no plan of its own.
    if is_postgres {
        database.sql("ALTER DATABASE postgres SET auto_explain.log_nested_statements = on");
    }

    let dispatch = |program: &str, max: u32| {
        let worker = postbox::to_event_id(program).unwrap();
        database.sql(&format!(
            "CALL postbox.dispatch_leases('billing', '{worker}', 'worker', 1, '{{}}', {max}, 1, '{{}}')"
        ));
    };
    for program in ["placed", "paid"] {
        let options = json!({ "worker": postbox::to_event_id(program), "event_types": [program] });
        let (call, claimant) = if is_postgres { ("SELECT", "") } else { ("CALL", ", NULL") };
        database.sql(&format!("{call} postbox.join_queue('billing', '{options}'{claimant})"));
    }
    for program in ["placed", "paid"] {
        dispatch(program, 1);
    }

    fill(database, 1..=3_000);
    let poll = || {
        // A call without `max` is a heartbeat.
        dispatch("placed", 0);
        database.cost(|| [0, 1].into_iter().for_each(|max| dispatch("paid", max)))
    };

    // However late a transaction commits, its event does not wait. On MySQL, it has the consumer's lock meanwhile.
    if is_postgres {
        let mut late = database.begin(
            "INSERT INTO postbox.queue (consumer, lane, id, event_id, state, is_raw, schema_version, topic, event_type,
               aggregate_type, aggregate_id, content_type, headers)
             VALUES ('billing', md5('late')::uuid, 0, md5('late')::uuid, 'new', FALSE, 1, 'order', 'paid', 'order', '', '', '{}');
             INSERT INTO postbox.queue_lane (consumer, lane, head) VALUES ('billing', md5('late')::uuid, 0)",
        );
        poll();
        poll();
        late.write_line("COMMIT; SELECT 'committed';");
        late.stdout.wait_for("committed");

        poll();
        assert_eq!(database.count("queue_lease"), 1);
        database.sql("DELETE FROM postbox.queue_lease; DELETE FROM postbox.queue WHERE event_type = 'paid'");
    }

    // A worker reads the other program's lanes once in each minute. A new session reads some of the catalog.
    let costs = [poll(), poll(), poll(), poll()];
    assert!(costs.iter().filter(|cost| **cost < 1_500).count() >= 2, "{costs:?}");

    enqueue(database, &folder, "paid", 1);
    poll();
    assert_eq!(database.count("queue_lease"), 1);

    // Without the other program, its events are no longer left alone.
    database.sql("DELETE FROM postbox.queue_worker WHERE event_types LIKE '%placed%'");
    [0, 1].into_iter().for_each(|max| dispatch("paid", max));
    assert!(database.count("queue WHERE last_outcome = 'unhandled'") > 0);
}

/// The consumer has all events of three aggregates in its queue, so the backfill must find each of them there.
fn a_backfill_is_linear(database: &Database) {
    let costs = [1_500, 6_000].map(|events: u64| {
        let folder = database.install(&format!("{QUEUE}{BILLING}"));
        let rows = (0..events).map(|n| format!("('order', '{}', 'placed', '1')", n % 3));
        for rows in Vec::from_iter(rows).chunks(1_500) {
            let columns = "aggregate_type, aggregate_id, event_type, payload";
            database.sql(&format!("INSERT INTO postbox.outbox ({columns}) VALUES {}", rows.join(", ")));
            folder.ok(&["relay", "--once"]);
        }

        let reads = database.reads(|| drop(folder.run(&["consumers", "add", "billing", "--since", "1h", "--yes"])));
        reads.iter().map(|(rows, _)| rows).sum::<u64>()
    });

    assert!(costs[0] >= 1_500 && costs[1] * 10 <= 42 * costs[0], "{costs:?}");
}

#[test]
fn postgres_commands_are_flat() {
    for version in PgVersion::tested() {
        commands_are_flat(&Database::postgres(version));
    }
}

#[test]
fn mysql_commands_are_flat_full_tier() {
    commands_are_flat(&Database::mysql());
}

#[test]
fn an_idle_worker_on_postgres_is_flat() {
    an_idle_worker_is_flat(&Database::postgres(PgVersion::installed()));
}

#[test]
fn an_idle_worker_on_mysql_is_flat() {
    an_idle_worker_is_flat(&Database::mysql());
}

#[test]
fn a_backfill_beside_a_backlog_on_postgres_is_linear() {
    a_backfill_is_linear(&Database::postgres(PgVersion::installed()));
}

#[test]
fn a_backfill_beside_a_backlog_on_mysql_is_linear_full_tier() {
    a_backfill_is_linear(&Database::mysql());
}
