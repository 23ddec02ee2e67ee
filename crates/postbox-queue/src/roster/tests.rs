use super::additions::Additions;
use super::consumer::{MAIN_STREAM, StoredConsumer};
use super::declaration::DeclarerKind::{self, File, Option as Flag, Sql, Worker};
use super::declaration::{Declaration, RESTART_US};
use super::review::review;
use serde_json::{Value, json};
use uuid::Uuid;

const YEAR_US: i64 = 365 * 86_400 * 1_000_000;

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
        for running in self.consumer.declarations.iter_mut().filter(|declaration| declaration.is_live) {
            running.live_until = self.now;
        }
        self.consumer = review(&self.consumer, self.now);
    }

    fn types(&self) -> String {
        self.consumer.event_types().map_or("all".into(), |types| types.concat())
    }
}

fn types(letters: &str) -> Value {
    json!({ "event_types": Vec::from_iter(letters.chars()) })
}

fn topics(letters: &str) -> Value {
    json!({ "topics": Vec::from_iter(letters.chars()), "streams": [MAIN_STREAM] })
}

#[test]
fn types_only_grow() {
    for kind in [File, Worker, Sql] {
        let mut timeline = Timeline::default();
        for (options, expected) in [(types("ab"), "ab"), (types("c"), "abc"), (types("a"), "abc")] {
            let process = timeline.start(kind, options);
            timeline.wait(YEAR_US);
            assert_eq!(timeline.types(), expected);
            timeline.stop(process);
        }
    }
}

#[test]
fn a_list_from_before_the_declarations_stays() {
    let mut timeline = Timeline::default();
    timeline.consumer.listed_types = Some(["a".into()].into());

    timeline.start(Worker, types("b"));
    assert_eq!(timeline.types(), "ab");
}

#[test]
fn workers_without_a_file_get_all_topics_but_not_during_its_restart() {
    let mut timeline = Timeline::default();
    let file = timeline.start(File, topics("a"));
    timeline.start(Worker, types("x"));

    timeline.stop(file);
    assert_eq!(timeline.consumer.topics(MAIN_STREAM).unwrap(), ["a"]);

    timeline.wait(RESTART_US);
    assert_eq!(timeline.consumer.topics(MAIN_STREAM), None);
}

#[test]
fn a_topic_that_replaces_another_is_not_known_to_be_new() {
    for (second, is_new) in [("ab", true), ("b", false)] {
        let mut timeline = Timeline::default();
        let first = timeline.start(File, topics("a"));
        timeline.wait(YEAR_US);
        timeline.start(File, topics(second));
        timeline.stop(first);

        let additions = Additions::of(&timeline.consumer);
        assert_eq!(["a", "b", "c"].map(|topic| additions.wanted_since(topic, "x") > 0), [false, is_new, false]);
    }
}

#[test]
fn the_types_of_a_stopped_worker_stay() {
    let mut timeline = Timeline::default();
    timeline.start(Flag, json!({}));
    let worker = timeline.start(Worker, types("a"));

    timeline.stop(worker);
    timeline.wait(YEAR_US);
    assert_eq!(timeline.types(), "a");
}

#[test]
fn only_an_edited_file_resets_a_setting() {
    for (successor, attempts) in [(Flag, 3), (Worker, 3), (File, 300)] {
        let mut timeline = Timeline::default();
        let first = timeline.start(File, json!({ "attempts_max": 3 }));
        timeline.start(successor, json!({}));
        assert_eq!(timeline.consumer.policy["attempts_max"], 3);

        timeline.stop(first);
        timeline.wait(YEAR_US);
        assert_eq!(timeline.consumer.policy["attempts_max"], attempts);
    }
}

#[test]
fn a_worker_changes_no_stored_setting() {
    let mut timeline = Timeline::default();
    timeline.start(Sql, json!({ "attempts_max": 3 }));
    timeline.start(Worker, json!({ "attempts_max": 1, "dead_blocks": false }));

    assert_eq!(timeline.consumer.policy["attempts_max"], 3);
    assert_eq!(timeline.consumer.policy.get("dead_blocks"), None);
}

#[test]
fn restarts_leave_no_rows_behind() {
    let mut timeline = Timeline::default();
    for letters in ["a", "a", "ab", "a", "abc"] {
        let worker = timeline.start(Worker, types(letters));
        timeline.stop(worker);
    }

    assert_eq!(timeline.consumer.declarations.len(), 1);
}
