//! Reports of dead events: a copy of each (a dead letter) goes to `dead_topic`, and a chat notification to `dead_webhook`.
//!
//! An event is dead once it has failed permanently. Here a webhook answers 413, or no route matches the event.

use crate::support::harness::{DEADLINE, Folder, until};
use crate::support::site::{Server, Site};
use crate::webhook::request;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::mpsc::{Receiver, channel};

/// Starts an HTTP server that responds with each status of `answers` in turn, and then repeats the last. Returns its port,
/// and a channel with the head, in lower case, and the body of each request.
fn receiver(answers: &'static [&'static str]) -> (u16, Receiver<(String, String)>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let (seen, requests) = channel();

    std::thread::spawn(move || {
        for (n, stream) in listener.incoming().map_while(Result::ok).enumerate() {
            let status = answers[n.min(answers.len() - 1)];
            let request = request(&stream);
            let answer = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            (&stream).write_all(answer.as_bytes()).unwrap();
            let _ = seen.send(request); // the test may have ended
        }
    });
    (port, requests)
}

#[cfg(feature = "postgres-tests")]
#[test]
fn a_dead_letter_is_retried_after_an_outage() {
    // An outbox on PostgreSQL, and one on SQLite.
    for folder in [Site::migrated(Server::Postgres).folder, Folder::new()] {
        let (live_port, _events) = receiver(&["413 Payload Too Large"]);
        let (dead_port, letters) = receiver(&["503 Service Unavailable", "204 No Content"]);
        let config = format!(
            "[stream.main]\nsink = \"webhook\"\ndead_topic = \"http://127.0.0.1:{dead_port}/dead\"\n\
             routes = [{{ topic = \"orders\" }}]\n\
             retry = {{ pause_max = \"50ms\" }}\n[stream.main.webhook]\nurl = \"http://127.0.0.1:{live_port}/\"\n\
             allow_private = true\nsecret = \"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\"\n"
        );
        std::fs::write(folder.file("postbox.toml"), config).unwrap();
        folder.ok(&["migrate"]);
        let id = folder.ok(&["publish", "order", "42", "order.placed", "{\"total\": 10}"]).stdout.trim().to_owned();

        let relay = folder.leading_relay();
        // The letter arrives twice, because the first answer is 503. A 413 is permanent, so the event had one attempt.
        for _ in 0..2 {
            let (head, body) = letters.recv_timeout(DEADLINE).unwrap();
            assert!(head.starts_with("post /dead ") && head.contains(&format!("webhook-id: {id}")), "{head}");
            for expected in
                ["dead-reason: http://127.0.0.1", "413 payload too large", "dead-attempts: 1", "dead-topic: orders"]
            {
                assert!(head.contains(expected), "no {expected:?} in {head}");
            }
            assert_eq!(body, "{\"total\": 10}");
        }

        let status = || folder.status();
        // An unsent dead letter is counted under one of these two states.
        until("the dead letter is settled", || status()["replay"] == 0 && status()["retry"] == 0);
        assert_eq!(status()["dead"], 1, "the event stays dead");
        assert_eq!(folder.json(&["trace", &id, "--json"])[0]["state"], "dead");
        relay.stop();
    }
}

/// An unsent dead letter can have the state `replay`, but an operator who discards replays does not mean to drop it.
#[cfg(feature = "postgres-tests")]
#[test]
fn discarding_replays_keeps_dead_letters() {
    for folder in [Site::migrated(Server::Postgres).folder, Folder::new()] {
        let (live_port, _events) = receiver(&["413 Payload Too Large"]);
        // Nothing listens on port 1, so the dead letter stays unsent.
        let config = format!(
            "[stream.main]\nsink = \"webhook\"\ndead_topic = \"http://127.0.0.1:1/dead\"\nroutes = [{{ topic = \"orders\" }}]\n\
             [stream.main.webhook]\nurl = \"http://127.0.0.1:{live_port}/\"\nallow_private = true\n\
             secret = \"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\"\n"
        );
        std::fs::write(folder.file("postbox.toml"), config).unwrap();
        folder.ok(&["migrate"]);
        folder.ok(&["publish", "order", "42", "order.placed", "1"]);

        let relay = folder.leading_relay();
        let letters = || {
            let status = folder.status();
            status["replay"].as_u64().unwrap() + status["retry"].as_u64().unwrap()
        };
        until("the letter waits", || letters() == 1);
        relay.stop();

        folder.run(&["events", "discard", "--state", "replay", "--yes"]).failed_with(3, &["no matching event"]);
        assert_eq!(letters(), 1);
    }
}

/// Such a stream stops before it could send the dead letter. Exit code 2 reports the invalid configuration.
#[test]
fn a_stream_that_halts_has_no_dead_topic() {
    let folder = Folder::with_config("[stream.main]\ndead = \"halt\"\ndead_topic = \"dead\"\n");
    folder.run_relay(&[]).failed_with(2, &["stream.main", "dead_topic", "hint: "]);
}

#[test]
fn notifications_are_batched_and_retried() {
    let (port, notifications) = receiver(&["503 Service Unavailable", "200 OK"]);
    let folder = Folder::with_config(&format!(
        "[stream.main]\ndead_webhook = \"http://127.0.0.1:{port}/services/T0/hidden\"\n\
         routes = [{{ event_type = \"order.*\", topic = \"t\" }}]\n"
    ));
    folder.ok(&["migrate"]);
    let publish = |n: u32| folder.ok(&["publish", "invoice", &n.to_string(), "invoice.sent", "1"]).stdout;
    let ids: Vec<String> = (0..3).map(|n| publish(n).trim().to_owned()).collect();

    let relay = folder.leading_relay();
    // The same notification arrives twice, because the first answer is 503.
    for _ in 0..2 {
        let (head, body) = notifications.recv_timeout(DEADLINE).unwrap();
        assert!(head.starts_with("post /services/t0/hidden "), "{head}");
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        let text = body["text"].as_str().unwrap();
        for expected in
            ["3 events are dead in stream main", &ids[2], "invoice.sent of invoice/2", "postbox events retry"]
        {
            assert!(text.contains(expected), "no {expected:?} in {text}");
        }
    }

    let log = relay.stderr.wait_for("could not send a notification");
    // The path of a chat webhook is its credential.
    assert!(log.contains("503") && !log.contains("hidden"), "{log}");
    assert!(!folder.ok(&["config", "print"]).stdout.contains("hidden"));
    relay.stop();
}

#[test]
fn a_halted_stream_sends_a_notification() {
    let (port, notifications) = receiver(&["200 OK"]);
    let folder = Folder::with_config(&format!(
        "[stream.main]\ndead = \"halt\"\ndead_webhook = \"http://127.0.0.1:{port}/\"\n\
         routes = [{{ event_type = \"order.*\", topic = \"t\" }}]\n"
    ));
    let relay = folder.leading_relay();

    let id = folder.ok(&["publish", "invoice", "1", "invoice.sent", "1"]).stdout;
    let (_, body) = notifications.recv_timeout(DEADLINE).unwrap();
    assert!(body.contains("1 event is dead in stream main") && body.contains(id.trim()), "{body}");
    relay.stop();
}

#[test]
fn a_dead_webhook_is_a_url() {
    let folder = Folder::with_config("[stream.main]\ndead_webhook = \"#alarms\"\n");
    folder.run_relay(&[]).failed_with(2, &["stream.main.dead_webhook", "hint: "]);
}

#[test]
fn dead_letters_cannot_be_routed_to_a_live_destination() {
    let webhook = "sink = \"webhook\"\nwebhook = { url = \"http://127.0.0.1:1/\", allow_private = true, \
                   secret = \"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\" }";
    // A webhook sends a topic that is no URL to its live `url`. The second case spells that URL differently, and the third
    // is a route's topic.
    for (topic, rest) in
        [("orders.dead", webhook), ("HTTP://127.0.0.1:1", webhook), ("t", "routes = [{ topic = \"t\" }]")]
    {
        let folder = Folder::with_config(&format!("[stream.main]\ndead_topic = \"{topic}\"\n{rest}\n"));
        folder.run_relay(&[]).failed_with(2, &["stream.main.dead_topic", "live"]);
    }
}

#[test]
fn event_text_is_escaped_in_every_output() {
    // This clears a terminal, forges a log line, starts a control sequence, and notifies a whole Slack channel.
    const HOSTILE: &str = "1\x1b[2J\nFAKE\u{9b}<!channel>";

    let (port, messages) = receiver(&["200 OK"]);
    let folder = Folder::with_config(&format!(
        "[stream.main]\ndead_webhook = \"HTTP://127.0.0.1:{port}/\"\nroutes = [{{ event_type = \"none\", topic = \"t\" }}]\n"
    ));
    folder.ok(&["migrate"]);
    let id = folder.ok(&["publish", HOSTILE, HOSTILE, HOSTILE, "\"\u{9b}\""]).stdout;

    let relay = folder.leading_relay();
    let (_, chat) = messages.recv_timeout(DEADLINE).unwrap();
    assert!(chat.contains("&lt;!channel&gt;") && !chat.contains('<'), "{chat}");
    let mut outputs = vec![relay.stderr.text()];
    relay.stop();

    let file = rusqlite::Connection::open(folder.file("postbox.db")).unwrap();
    file.execute("UPDATE postbox_held SET error = ?1", [HOSTILE]).unwrap();
    for command in [
        &["events", "list"][..],
        &["events", "list", "--json"],
        &["events", "show", id.trim()],
        &["trace", id.trim()],
        &["status"],
    ] {
        outputs.push(folder.ok(command).stdout);
    }
    folder.ok(&["events", "discard", id.trim(), "--why", HOSTILE, "--yes"]);
    outputs.push(folder.ok(&["events", "log"]).stdout);

    for output in outputs {
        let has_control_characters = output.contains("\nFAKE") || output.contains(['\x1b', '\u{9b}']);
        assert!(output.contains("FAKE") && !has_control_characters, "{output:?}");
    }
}
