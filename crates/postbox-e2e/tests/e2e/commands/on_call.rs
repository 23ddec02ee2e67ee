//! An on-call scenario on the command line: find a failed event, see its attempts, pause, repair and resume. The tests of
//! the other sources run the same scenario through [`play`].
//!
//! A dead event has failed permanently. `on_both_databases!` runs each function as a test on PostgreSQL and on SQLite.

use crate::support::harness::{Folder, until};
use crate::support::site::{Site, on_both_databases};
use crate::table::failures::webhook_keys;
use crate::webhook::serve;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};

/// What the receiver quotes in its error response.
pub(crate) const QUOTED: &str = "card 4111";

/// A webhook receiver that answers a body with `13` in it first with 422, and then with 413, which is final. It accepts all
/// bodies after a request for `/fix`, except that the body `500` always fails.
pub(crate) struct Receiver {
    pub(crate) url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    is_fixed: bool,
    refused: Vec<String>,
    accepted: Vec<String>,
}

impl Receiver {
    pub(crate) fn start() -> Receiver {
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        let url = serve(move |head, body| {
            let mut state = shared.lock().unwrap();
            if head.starts_with("post /fix") {
                state.is_fixed = true;
            } else if body == "500" {
                return (422, "");
            } else if body.contains("13") && !state.is_fixed {
                let status = if state.refused.contains(&body) { 413 } else { 422 };
                state.refused.push(body);
                return (status, QUOTED);
            } else {
                state.accepted.push(body);
            }
            (200, "")
        });
        Receiver { url, state }
    }

    /// The scenario ends with an event that fails behind a dead one, which only `skip` allows.
    pub(crate) fn stream_keys(&self) -> String {
        format!("dead = 'skip'\n{}", webhook_keys(&self.url))
    }

    pub(crate) fn fix(&self) {
        self.state.lock().unwrap().is_fixed = true;
    }

    pub(crate) fn accepted(&self) -> Vec<String> {
        self.state.lock().unwrap().accepted.clone()
    }
}

/// `publish` writes an event with an aggregate id, a payload and a correlation id. The stream sends to `receiver`.
/// The relay needs a short lease, because it notices a pause or a retry only at a renewal.
pub(crate) fn play(folder: &Folder, receiver: &Receiver, publish: impl Fn(&str, &str, &str)) {
    let status = || folder.status();
    let list =
        |filters: &[&str]| folder.json(&[&["events", "list", "--json"], filters].concat()).as_array().unwrap().clone();

    let relay = folder.leading_relay();
    // The correlation id has a quote, both wildcards of LIKE and a non-ASCII letter, which a search must take literally.
    publish("a", "13", "it's 100%_é");
    publish("b", "913", "other");
    until("both are dead", || status()["dead"] == 2);

    let header = "correlation_id=it's 100%_é";
    let [found] = &list(&["--header", header])[..] else { panic!("{:?}", list(&["--header", header])) };
    assert_eq!((&found["aggregate_id"], &found["state"]), (&"a".into(), &"dead".into()));

    // A header must match exactly, and all filters must match. `--error` finds a literal substring, so `_` is no
    // wildcard. It does not search the response body, which may quote a payload.
    for (filters, count) in [
        (&["--header", "correlation_id=OTHER"][..], 0),
        (&["--header", "correlation_id=othe"], 0),
        (&["--header", "correlation_id=other", "--header", "tenant=1"], 0),
        (&["--header", "correlation_id=other", "--error", "413"], 1),
        (&["--error", "413"], 2),
        (&["--error", "4_3"], 0),
        (&["--error", QUOTED], 0),
    ] {
        assert_eq!(list(filters).len(), count, "{filters:?}");
    }

    let id = found["event_id"].as_str().unwrap();
    let failures = folder.json(&["events", "show", id, "--json"])["failures"].take();
    let states = Vec::from_iter(failures.as_array().unwrap().iter().map(|failure| &failure["state"]));
    assert_eq!(states, ["retry", "dead"]);
    assert!(failures[0]["error"].as_str().unwrap().contains("422") && failures[0]["relay"].is_string(), "{failures}");
    assert!(folder.ok(&["events", "show", id]).stdout.contains("FAILED AT"));

    folder.run(&["pause", "mian"]).failed_with(1, &["does not exist"]);
    folder.ok(&["pause", "--why", "deploying a fix"]);
    // Pausing a paused stream changes nothing, so no admin operation is recorded.
    assert!(folder.json(&["pause", "--json"])["record"].is_null());
    relay.stderr.wait_for("stream paused");

    receiver.fix();
    let retried = folder.json(&["events", "retry", "--header", header, "--error", "413", "--yes", "--json"]);
    assert_eq!(retried["changed"], 1);
    publish("a", "2", "later");

    // The pause must survive a restart, and hold back both the retried event and the new one.
    relay.stop();
    let relay = folder.leading_relay();
    relay.stderr.wait_for("stream paused");
    assert_eq!(status()["paused"]["why"], "deploying a fix");
    assert!(folder.ok(&["status"]).stdout.contains("postbox resume main"));
    assert_eq!(receiver.accepted(), [""; 0]);

    folder.ok(&["resume"]);
    until("both arrive", || receiver.accepted().len() >= 2);
    assert_eq!(receiver.accepted()[..2], ["13", "2"]);
    assert_eq!((status()["paused"].take(), status()["dead"].take()), (Value::Null, 1.into()));

    let log = folder.json(&["events", "log", "--json"]);
    assert_eq!([0, 1, 2].map(|n| log[n]["verb"].clone()), ["resume", "retry", "pause"]);
    assert!(log[1]["selection"].as_str().unwrap().contains("--header correlation_id="), "{log}");

    // A retry of a dead event includes the failing events of its aggregate, and no others.
    publish("b", "500", "same aggregate");
    publish("c", "500", "another aggregate");
    until("both are failing", || status()["retry"] == 2);

    folder.ok(&["pause"]);
    relay.stop();

    let failing = list(&["--state", "retry"]);
    let shown = folder.json(&["events", "show", failing[0]["event_id"].as_str().unwrap(), "--json"]);
    assert!(shown["streams"][0]["next_attempt_at"].is_string(), "{shown}");

    let retried = folder.json(&["events", "retry", "--state", "dead", "--yes", "--json"]);
    // `meant` counts the affected events by state, and `others` the unaffected ones.
    assert_eq!((&retried["meant"], &retried["others"]), (&json!({ "dead": 1, "retry": 1 }), &json!({ "retry": 1 })));
    assert_eq!(retried["changed"], 2);
}

/// The values of a row with the columns aggregate type, aggregate id, event type, payload and headers.
pub(crate) fn row(aggregate: &str, payload: &str, correlation_id: &str) -> String {
    format!(
        "('order', '{aggregate}', 'order.placed', '{payload}', '{{\"correlation_id\": \"{}\"}}')",
        correlation_id.replace('\'', "''")
    )
}

on_both_databases! {
    an_operator_finds_and_repairs_an_event.with_short_lease() // a pause takes effect at the next renewal
}

fn an_operator_finds_and_repairs_an_event(outbox: &Site) {
    let receiver = Receiver::start();
    outbox.write_config(&format!("[stream.main]\n{}", receiver.stream_keys()));

    play(&outbox.folder, &receiver, |aggregate, payload, correlation_id| {
        let row = row(aggregate, payload, correlation_id);
        outbox.sql(&format!(
            "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, headers) VALUES {row}"
        ));
    });
}

on_both_databases!(the_history_of_attempts_is_bounded);

fn the_history_of_attempts_is_bounded(outbox: &Site) {
    let keys = webhook_keys(&Receiver::start().url);
    let config = format!("[stream.main]\n{keys}retry = {{ base = '1ms', pause_max = '1ms', attempts_max = 100 }}");
    outbox.write_config(&config);

    // An invalid URL uses an attempt at each try.
    let id = outbox.folder.ok(&["publish", "order", "1", "order.placed", "1", "--destination", "http://"]).stdout;
    let _relay = outbox.folder.leading_relay();
    outbox.wait_for_status("dead", 1);

    let failures = outbox.folder.json(&["events", "show", id.trim(), "--json"])["failures"].take();
    // The history reports only the latest 20 of the 100 attempts, and is stored in at most `HISTORY_CHARS_MAX` characters.
    assert_eq!((failures.as_array().unwrap().len(), &failures[19]["attempts"]), (20, &100.into()));
    assert!(outbox.number("SELECT max(length(history)) FROM postbox.held") <= 8_000);
}
