//! JSON logs, spans, delivery metrics and notifications. The collector, Slack and PagerDuty are local receivers.
//!
//! `Receiver` is a webhook that rejects a payload with `13` in it twice, after which the event is dead (permanently failed).
//! `QUOTED` is private text in its error responses, which must not leak.

use crate::commands::on_call::{QUOTED, Receiver};
use crate::monitoring::{address, get, metrics};
use crate::support::harness::DEADLINE;
use crate::support::site::{Server, Site};
use crate::webhook::serve;
use serde_json::Value;
use std::sync::mpsc::channel;

fn failing_outbox(sections: &str) -> (Site, Receiver) {
    let outbox = Site::outbox(Server::Sqlite);
    let receiver = Receiver::start();
    outbox.write_config(&format!("{sections}\n[stream.main]\n{}", receiver.stream_keys()));
    (outbox, receiver)
}

#[test]
fn every_line_on_stderr_is_json() {
    let (outbox, _receiver) = failing_outbox("log.format = 'json'");
    let folder = &outbox.folder;
    // The line break, the quote and the escape character must survive in the log's JSON.
    let published =
        folder.ok(&["publish", "order", "4\n2", "order.placed", "13", "--header", "correlation_id=\"c\x1b"]);

    let mut relay = folder.leading_relay();
    let dead: Value = relay.stderr.wait_for("an event is dead").parse().unwrap();
    let expected = [
        ("level", "warn"),
        ("stream", "main"),
        ("event_id", published.stdout.trim()),
        ("aggregate", "order/4\n2"),
        ("correlation_id", "\"c\x1b"),
    ];
    for (field, value) in expected {
        assert_eq!(dead[field], value, "{dead}");
    }
    relay.signal("TERM");
    assert_eq!(relay.wait(), 0);

    // Other commands also write errors and notices to stderr, and so does a relay with an invalid configuration.
    let others = [
        folder.run(&["events", "discard"]),
        folder.run(&["events", "list", "--since", "2026-12-17", "--state", "nope"]),
        folder.run(&["migrate"]),
        folder.shell("POSTBOX__RELAY__LEASE=never postbox relay"),
    ];
    assert!(others.iter().all(|exited| !exited.stderr.is_empty()), "{others:?}");

    let all = relay.stderr.text() + "\n" + &published.stderr + &String::from_iter(others.map(|exited| exited.stderr));
    for line in all.lines() {
        let entry: Value = line.parse().unwrap_or_else(|_| panic!("not JSON: {line}"));
        assert!(["timestamp", "level", "message"].iter().all(|field| entry[field].is_string()), "{line}");
    }
    assert!(!all.contains(QUOTED));
}

#[test]
fn results_and_attempts_are_counted_by_event_type() {
    let (outbox, _receiver) = failing_outbox("");
    outbox.folder.ok(&["publish", "order", "1", "order.\"failed", "13", "--header", "correlation_id=secret-id"]);
    outbox.folder.ok(&["publish", "order", "secret-key", "order.placed", "1"]);

    let relay = outbox.folder.leading_relay();
    outbox.wait_for_status("dead", 1);
    outbox.wait_for_status("pending", 0);

    let address = address(&relay);
    let stream = "stream=\"main\",sink=\"webhook\"";
    let metrics = metrics(&address);
    for (event_type, result, count) in
        [("order.placed", "published", 1), ("order.\\\"failed", "retried", 1), ("order.\\\"failed", "dead", 1)]
    {
        let series = format!(
            "postbox_deliveries_total{{{stream},event_type=\"{event_type}\",destination=\"order\",result=\"{result}\"}}"
        );
        assert_eq!(metrics.get(&series), Some(&f64::from(count)), "{series}: {metrics:?}");
    }
    // The histogram has one sample per published or dead event, not one per attempt.
    assert_eq!(metrics[&format!("postbox_delivery_attempts_count{{{stream}}}")], 2.0);
    // Aggregate ids and headers must not become labels, and the metrics port must not serve the dashboard's API.
    assert!(!get(&address, "/metrics").2.contains("secret"));
    assert_eq!(get(&address, "/api/v1/events").0, 404);
}

#[test]
fn slack_and_pagerduty_are_notified_full_tier() {
    let (seen, requests) = channel();
    let url = serve(move |head, body| {
        let is_slack = head.starts_with("post /slack");
        let _ = seen.send((is_slack, body.parse::<Value>().unwrap())); // the test may have ended
        (202, "")
    });
    let notify = format!(
        "[notify]\nslack_webhook = '{url}/slack'\npagerduty_url = '{url}/pager'\npagerduty_key = 'key'\nlag_max = '1s'"
    );
    let outbox = Site::outbox(Server::Sqlite);
    let failing = serve(|_, _| (422, QUOTED));
    let routes = "routes = [{ event_type = 'order.*', topic = 't' }]\nretry = { base = '1h', pause_max = '1h' }";
    let webhook = crate::table::failures::webhook_keys(&failing);
    outbox.write_config(&format!("{notify}\n[stream.main]\n{webhook}{routes}"));

    // The first event waits an hour for its retry, which causes the lag alert. The second matches no route, and so is dead.
    // Unless it is escaped, its aggregate id would notify everyone in a Slack channel.
    outbox.folder.ok(&["publish", "order", "1", "order.late", "13"]);
    outbox.folder.ok(&["publish", "order", "<!channel>", "unroutable", "1"]);
    let _relay = outbox.folder.leading_relay();

    let mut slack = String::new();
    let mut pager = Vec::new();
    let mut wait_for = |texts: &[&str], action: &str| {
        let has = |pager: &[Value], class| {
            pager.iter().any(|e| e["event_action"] == action && e["payload"]["class"] == class)
        };
        loop {
            let slack_has_all = texts.iter().all(|text| slack.contains(text));
            let pager_has_all = has(&pager, "lag") && has(&pager, "dead");
            if slack_has_all && pager_has_all {
                break;
            }

            let (is_slack, body) = requests.recv_timeout(DEADLINE).unwrap();
            if is_slack {
                slack += body["text"].as_str().unwrap();
            } else {
                pager.push(body);
            }
        }
        (std::mem::take(&mut slack), std::mem::take(&mut pager))
    };

    let (text, triggers) = wait_for(&["1 event is dead", " behind"], "trigger");
    assert!(!text.contains("<!channel>") && !format!("{text}{triggers:?}").contains(QUOTED), "{text}");

    outbox.folder.ok(&["events", "discard", "--state", "dead,retry", "--yes"]);
    let (_, resolutions) = wait_for(&["back to normal"], "resolve");
    for resolution in resolutions {
        assert_eq!(resolution["routing_key"], "key");
        assert!(triggers.iter().any(|trigger| trigger["dedup_key"] == resolution["dedup_key"]), "{resolution}");
    }
}

#[test]
fn spans_continue_the_trace_of_the_writer() {
    use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
    use prost::Message;
    use std::io::Write;

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (seen, spans) = channel();
    let (outbox, _receiver) =
        failing_outbox(&format!("otlp = {{ url = 'http://{}', headers.x-key = 'k' }}", listener.local_addr().unwrap()));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let (head, body) = crate::webhook::binary_request(&stream);
            assert!(head.starts_with("post /v1/traces ") && head.contains("x-key: k"), "{head}");

            let resources = ExportTraceServiceRequest::decode(&*body).unwrap().resource_spans;
            let scopes = resources.into_iter().flat_map(|resource| resource.scope_spans);
            for span in scopes.flat_map(|scope| scope.spans) {
                let _ = seen.send(span); // the test may have ended
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").unwrap();
        }
    });

    let trace = "11".repeat(16);
    let parent = "22".repeat(8);
    for (aggregate, payload, flags) in [("unsampled", "1", "00"), ("fails", "13", "01"), ("works", "1", "01")] {
        let header = format!("traceparent=00-{trace}-{parent}-{flags}");
        outbox.folder.ok(&["publish", "order", aggregate, "order.placed", payload, "--header", &header]);
    }

    let _relay = outbox.folder.leading_relay();
    // Two attempts for `fails`, and one for `works`.
    let spans = [0; 3].map(|_| spans.recv_timeout(DEADLINE).unwrap());
    for span in &spans {
        assert_eq!(
            (&*span.trace_id, &*span.parent_span_id, &*span.name),
            (&[0x11; 16][..], &[0x22; 8][..], "send order")
        );
    }

    let failed =
        spans.iter().filter(|span| span.status.as_ref().is_some_and(|status| status.message.contains("answered 4")));
    let text = format!("{spans:?}");
    assert_eq!(failed.count(), 2, "{text}");
    assert!(text.contains("order/works"), "{text}");
    assert!(!text.contains("unsampled") && !text.contains(QUOTED), "{text}");
}
