//! The ways in which the queue's tables can disagree after one of them was dropped or emptied. Each leaves events that no
//! worker would ever get. `postbox check` reports them, and `postbox repair` fixes them while it locks the queue.
//!
//! Scalar subqueries look up lanes and events by key. With the statistics of a drained queue, a join is quadratic.

use crate::dialect::Dialect;

/// The states of the events that are in their lane.
const IN_LANE: &str = "state IN ('new', 'suspect', 'dead')";

/// A handler's commit is recorded only in its lease, so without that record an automatic retry could repeat an effect.
/// A batch can reach to the end of its lane, so the doubt covers the whole lane.
const MARK_DEAD: &str = "state = 'dead', error = 'the record of a lease was lost, so a worker may already have applied \
    this event; hint: discard it if it had its effect, and retry it otherwise'";

pub struct Fault {
    /// Completes "consumer NAME ...".
    problem: &'static str,
    change: &'static str,
    /// Selects the affected consumers. It is a single statement, so it sees no half of a worker's transaction.
    pub find_sql: String,
    pub fix_sql: Vec<String>,
}

impl Fault {
    /// What the fix has done, for the operator.
    pub fn change(&self, consumer: &str) -> String {
        format!("consumer {consumer}: {}", self.change)
    }
}

/// In the order in which to fix them. `schema` is quoted, and `version` is the queue's.
pub fn all(dialect: Dialect, schema: &str, version: i32) -> [Fault; 3] {
    let events = format!("{schema}.queue");
    let mut faults = [
        lost_receiver(schema, &events),
        lost_leases(dialect, schema, None),
        lost_lanes(dialect, schema, version, &events),
    ];

    // A damaged queue is repaired before its migration, which then gives the lanes their states.
    let has_states = version >= if dialect == Dialect::Postgres { 11 } else { 9 };
    for fault in faults.iter_mut().filter(|_| has_states) {
        fault.fix_sql.push(restate_lanes_sql(schema));
    }
    faults
}

/// Corrects the states of the lanes whose `due_at` a fix has changed.
fn restate_lanes_sql(schema: &str) -> String {
    format!(
        "UPDATE {schema}.queue_lane
         SET state = CASE WHEN due_at IS NULL THEN 'leased' ELSE 'scheduled' END, missing_type = NULL, missing_version = NULL
         WHERE CASE WHEN due_at IS NULL THEN state <> 'leased' ELSE due_at < '9999-12-31' AND state <> 'scheduled' END"
    )
}

/// Selects the consumer and the problem of each fault that is present.
pub fn any_sql(dialect: Dialect, schema: &str) -> String {
    // Only the fixes depend on the version.
    select_sql(all(dialect, schema, 1))
}

/// Like [`any_sql`], but looks only at `events`, a subquery with the queue's columns `consumer`, `lane`, `id` and `state`.
pub fn among_sql(dialect: Dialect, schema: &str, events: &str) -> String {
    let faults = [
        lost_receiver(schema, "examined"),
        lost_leases(dialect, schema, Some("examined")),
        lost_lanes(dialect, schema, 1, "examined"),
    ];
    format!("WITH examined AS (SELECT * FROM {events} e) {}", select_sql(faults))
}

fn select_sql(faults: [Fault; 3]) -> String {
    let select = |fault: Fault| format!("SELECT f.consumer, '{}' FROM ({}) f", fault.problem, fault.find_sql);
    faults.map(select).join(" UNION ALL ")
}

/// `queue_receiver` numbers the events. With a lower number, a new event would stand before the head of its lane.
fn lost_receiver(schema: &str, events: &str) -> Fault {
    let find_sql = format!(
        "SELECT c.consumer
         FROM {schema}.queue_consumer c
         LEFT JOIN {schema}.queue_receiver r ON r.consumer = c.consumer
         WHERE r.consumer IS NULL
           OR r.last_id < (SELECT max(e.id) FROM {events} e WHERE e.consumer = c.consumer)"
    );
    let add_receivers = format!(
        "INSERT INTO {schema}.queue_receiver (consumer)
         SELECT c.consumer
         FROM {schema}.queue_consumer c
         LEFT JOIN {schema}.queue_receiver r ON r.consumer = c.consumer
         WHERE r.consumer IS NULL"
    );
    let raise_numbers = format!(
        "UPDATE {schema}.queue_receiver r
         SET last_id = greatest(last_id, (
           SELECT coalesce(max(e.id), 0)
           FROM {schema}.queue e
           WHERE e.consumer = r.consumer))"
    );

    Fault {
        problem: "has lost its row in queue_receiver",
        change: "restored its row in queue_receiver",
        find_sql,
        fix_sql: vec![add_receivers, raise_numbers],
    }
}

/// A lane is leased, but no lease would ever release it. With `events`, only their lanes are examined.
fn lost_leases(dialect: Dialect, schema: &str, events: Option<&str>) -> Fault {
    let (covers_lane, make_due) = match dialect {
        Dialect::Postgres => ("s.consumer = l.consumer AND l.lane = ANY (s.lanes)", "due_at = now()"),
        Dialect::MySql => ("s.id = l.lease", "due_at = utc_timestamp(6), lease = NULL, last = NULL"),
    };
    let force_index = dialect.force_index("PRIMARY");
    let is_stuck =
        format!("l.due_at IS NULL AND NOT EXISTS (SELECT 1 FROM {schema}.queue_lease s WHERE {covers_lane})");

    let find_sql = match events {
        None => format!(
            "SELECT DISTINCT l.consumer
             FROM {schema}.queue_lane l
             WHERE {is_stuck}"
        ),
        Some(events) => format!(
            "SELECT DISTINCT e.consumer
             FROM (SELECT DISTINCT consumer, lane FROM {events}) e
             WHERE (
               SELECT {is_stuck}
               FROM {schema}.queue_lane l{force_index}
               WHERE l.consumer = e.consumer AND l.lane = e.lane)"
        ),
    };
    let mark_events = format!(
        "UPDATE {schema}.queue
         SET {MARK_DEAD}
         WHERE state IN ('new', 'suspect')
           AND (
             SELECT {is_stuck}
             FROM {schema}.queue_lane l{force_index}
             WHERE l.consumer = queue.consumer AND l.lane = queue.lane)"
    );
    let release_lanes = format!(
        "UPDATE {schema}.queue_lane l
         SET {make_due}
         WHERE {is_stuck}"
    );

    Fault {
        problem: "has aggregates whose lease is gone, so no worker gets their events",
        change: "the events of its lost leases may have been applied, so they are dead now; see `postbox events list`",
        find_sql,
        fix_sql: vec![mark_events, release_lanes],
    }
}

/// An event has no lane, or stands before the head of its lane.
fn lost_lanes(dialect: Dialect, schema: &str, version: i32, events: &str) -> Fault {
    let force_index = dialect.force_index("PRIMARY");
    let heads = format!(
        "SELECT e.consumer, e.lane, e.id
         FROM (
           SELECT consumer, lane, min(id) AS id
           FROM {events}
           WHERE {IN_LANE}
           GROUP BY consumer, lane) e
         WHERE (
           SELECT l.head <= e.id
           FROM {schema}.queue_lane l{force_index}
           WHERE l.consumer = e.consumer AND l.lane = e.lane
         ) IS NOT TRUE"
    );

    let (change, fix_sql) = match dialect {
        Dialect::Postgres => ("rebuilt its lanes", rebuild_postgres_lanes_sql(schema, &heads)),
        Dialect::MySql => (
            "rebuilt its lanes; if any event may have been applied, it is dead now, and in `postbox events list`",
            rebuild_mysql_lanes_sql(schema, &heads, version),
        ),
    };
    Fault {
        problem: "has events outside its lanes, which no worker gets",
        change,
        find_sql: format!("SELECT DISTINCT h.consumer FROM ({heads}) h"),
        fix_sql,
    }
}

/// A lease lists its lanes, so they stay leased. The next worker blocks a lane whose first event is dead.
fn rebuild_postgres_lanes_sql(schema: &str, heads: &str) -> Vec<String> {
    let due_at = format!(
        "CASE
           WHEN (h.consumer, h.lane) NOT IN (SELECT s.consumer, unnest(s.lanes) FROM {schema}.queue_lease s)
           THEN (
             SELECT greatest(e.retry_at, now())
             FROM {schema}.queue e
             WHERE e.consumer = h.consumer AND e.lane = h.lane AND e.id = h.id)
         END"
    );

    // A lane whose head is too high is added again like a missing one.
    let remove_lanes = format!(
        "DELETE FROM {schema}.queue_lane
         WHERE ctid = ANY (ARRAY(
           SELECT (SELECT l.ctid FROM {schema}.queue_lane l WHERE l.consumer = h.consumer AND l.lane = h.lane)
           FROM ({heads}) h))"
    );
    let add_lanes = format!(
        "INSERT INTO {schema}.queue_lane (consumer, lane, head, due_at)
         SELECT h.consumer, h.lane, h.id, {due_at}
         FROM ({heads}) h"
    );
    vec![remove_lanes, add_lanes]
}

/// Only the lanes said which events a lease covers. So if a handler has committed, any event without a lane may be applied.
/// A lane that is leased keeps its head, which is the start of its batch, until the next repair.
fn rebuild_mysql_lanes_sql(schema: &str, heads: &str, version: i32) -> Vec<String> {
    let has_no_lane = format!("id NOT IN (SELECT l.lease FROM {schema}.queue_lane l WHERE l.lease IS NOT NULL)");
    let has_committed = match version {
        1 => "state = 'done'",
        _ => "state = 'done' OR started_by IS NOT NULL OR outcome <=> 'ended'",
    };
    // Before version 6, any worker deletes the leases that would tell.
    let is_in_doubt = match version {
        ..6 => "TRUE".to_owned(),
        _ => format!("consumer IN (SELECT consumer FROM {schema}.queue_lease WHERE {has_no_lane})"),
    };

    // This waits for the running handlers, and keeps the others from starting.
    let revoke_leases = format!(
        "DELETE FROM {schema}.queue_lease
         WHERE {has_no_lane} AND NOT ({has_committed})"
    );
    let mark_events = format!(
        "UPDATE {schema}.queue
         SET {MARK_DEAD}
         WHERE state IN ('new', 'suspect')
           AND {is_in_doubt}
           AND NOT EXISTS (
             SELECT 1
             FROM {schema}.queue_lane l
             WHERE l.consumer = queue.consumer AND l.lane = queue.lane AND l.head <= queue.id)"
    );
    let add_lanes = format!(
        "INSERT INTO {schema}.queue_lane (consumer, lane, head, due_at)
         SELECT h.consumer, h.lane, h.id, coalesce(e.retry_at, utc_timestamp(6))
         FROM ({heads}) h
         JOIN {schema}.queue e ON e.consumer = h.consumer AND e.lane = h.lane AND e.id = h.id
         ON DUPLICATE KEY UPDATE
           head = IF(lease IS NULL, VALUES(head), head),
           due_at = IF(lease IS NULL, VALUES(due_at), NULL)"
    );
    vec![revoke_leases, mark_events, add_lanes]
}
