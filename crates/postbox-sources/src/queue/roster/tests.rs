use super::DeclarerKind::{self, File, Option as Flag, Sql, Worker};
use super::review::{GRACE_US, review};
use super::{Declaration, StoredConsumer};
use serde_json::{Value, json};
use uuid::Uuid;

/// A consumer that is reviewed after each change.
#[derive(Default)]
struct Timeline {
    consumer: StoredConsumer,
    now: i64,
}

impl Timeline {
    fn start(&mut self, kind: DeclarerKind, options: Value) -> Uuid {
        let declaration = Declaration::new(kind, serde_json::from_value(options).unwrap(), self.now);
        let declarer = declaration.declarer;

        self.consumer.declarations.push(Declaration { is_live: kind != Sql, ..declaration });
        self.wait(1);
        declarer
    }

    fn stop(&mut self, declarer: Uuid) {
        let own = self.consumer.declarations.iter_mut().find(|declaration| declaration.declarer == declarer);
        own.unwrap().is_live = false;
        self.wait(1);
    }

    fn wait(&mut self, micros: i64) {
        self.now += micros;
        self.consumer = review(&self.consumer, self.now);
    }

    fn types(&self) -> String {
        self.consumer.event_types().map_or("all".into(), |types| types.concat())
    }
}

fn types(letters: &str) -> Value {
    json!({ "event_types": Vec::from_iter(letters.chars()) })
}

#[test]
fn an_old_replica_takes_nothing_away_until_the_new_one_stays_gone() {
    for kind in [File, Worker] {
        let mut timeline = Timeline::default();
        let old = timeline.start(kind, types("a"));
        let new = timeline.start(kind, types("ab"));

        timeline.stop(old);
        timeline.start(kind, types("a"));
        timeline.wait(10 * GRACE_US);
        timeline.stop(new);
        assert_eq!(timeline.types(), "ab");

        timeline.wait(GRACE_US);
        assert_eq!(timeline.types(), "a");
    }
}

#[test]
fn a_removed_type_lapses_with_its_last_process() {
    let mut timeline = Timeline::default();
    let old = timeline.start(File, types("ab"));
    timeline.start(File, types("a"));
    assert_eq!(timeline.types(), "ab");

    timeline.stop(old);
    assert_eq!(timeline.types(), "a");
}

#[test]
fn the_types_of_a_stopped_worker_stay() {
    let mut timeline = Timeline::default();
    timeline.start(Flag, json!({}));
    let worker = timeline.start(Worker, types("a"));

    timeline.stop(worker);
    timeline.wait(10 * GRACE_US);
    assert_eq!(timeline.types(), "a");
}

#[test]
fn a_file_without_types_gets_all_at_once() {
    let mut timeline = Timeline::default();
    timeline.start(File, types("a"));
    timeline.start(File, json!({}));

    assert_eq!(timeline.types(), "all");
}

#[test]
fn only_an_edited_file_resets_a_setting() {
    for (successor, attempts) in [(Flag, 3), (Worker, 3), (File, 10)] {
        let mut timeline = Timeline::default();
        let first = timeline.start(File, json!({ "attempts_max": 3 }));
        timeline.start(successor, json!({}));
        assert_eq!(timeline.consumer.policy["attempts_max"], 3);

        timeline.stop(first);
        timeline.wait(GRACE_US);
        assert_eq!(timeline.consumer.policy["attempts_max"], attempts);
    }
}

#[test]
fn sql_replaces_only_what_it_states_anew() {
    let mut timeline = Timeline::default();
    timeline.start(Sql, types("a"));
    timeline.start(Sql, json!({ "attempts_max": 3 }));
    assert_eq!(timeline.types(), "a");

    timeline.start(Sql, types("b"));
    assert_eq!(timeline.types(), "b");

    timeline.start(Sql, types("a"));
    timeline.wait(10 * GRACE_US);
    assert_eq!(timeline.types(), "ab");
}

#[test]
fn restarts_leave_no_rows_behind() {
    let mut timeline = Timeline::default();
    for _ in 0..5 {
        let worker = timeline.start(Worker, types("a"));
        timeline.stop(worker);
    }

    assert_eq!(timeline.consumer.declarations.len(), 1);
}
