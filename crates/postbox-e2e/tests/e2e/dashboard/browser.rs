//! Runs `tests/browser` in Chromium, against a relay on PostgreSQL whose webhook fails.
//!
//! The assertions about the pages are in those scripts. `Receiver` is a webhook that rejects a payload with `13` in it twice,
//! after which the event is dead (permanently failed). `Shops` are tenants with a database each, and with such a webhook.

use super::tenants::{ODD_NAME, Shops};
use super::{Client, READ_TOKEN, TOKEN, tokens};
use crate::commands::on_call::Receiver;
use crate::support::harness::{POSTBOX, Running};
use crate::support::site::{Server, Site};
use std::path::Path;
use std::process::Command;

/// Event data that the pages must show as text.
pub(crate) const MARKUP: &str = "<img src=x onerror=alert(1)>";

pub(crate) fn run(command: &mut Command) {
    let output = command.output().expect("cannot run Node; hint: run `cargo x test --servers --install`");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

/// The command that runs `tests/browser/NAME.test.mjs` against a process's dashboard.
pub(crate) fn tests_of(name: &str, dashboard: &Running) -> Command {
    // The screenshots stay in this folder, for a look after a change.
    let work = Path::new(env!("CARGO_TARGET_TMPDIR")).join("browser").join(name);
    let tests = format!("{name}.test.mjs");
    std::fs::create_dir_all(&work).unwrap();
    for file in ["package.json", "scenario.mjs", &tests] {
        std::fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/browser").join(file), work.join(file)).unwrap();
    }
    run(Command::new("npm").args(["install", "--no-audit", "--no-fund"]).current_dir(&work));

    let mut node = Command::new("node");
    node.args(["--test", &tests]).current_dir(&work);
    node.env("DASHBOARD", format!("http://{}/", Client::of(dashboard).address));
    node.envs([("TOKEN", TOKEN), ("READ_TOKEN", READ_TOKEN), ("MARKUP", MARKUP)]);
    node
}

#[test]
fn the_on_call_story_in_chromium() {
    // The relay notices each operation at its next renewal.
    let outbox = Site::outbox(Server::Postgres).with_short_lease();
    let receiver = Receiver::start();
    outbox.write_config(&format!(
        "[dashboard]\nlisten = '127.0.0.1:0'\npayloads = true\n{}\n[stream.main]\n{}",
        tokens(),
        receiver.stream_keys()
    ));

    let publish = |aggregate: &str, event_type: &str, payload: &str, correlation_id: &str| {
        let header = format!("correlation_id={correlation_id}");
        outbox.folder.ok(&["publish", "order", aggregate, event_type, payload, "--header", &header]);
    };
    publish("41", "order.placed", r#"{"total": 5}"#, "checkout-41");
    // The customer is 2^53 + 1, which a JavaScript number would round. The page must show it exactly.
    publish("42", "invoice.requested", r#"{"total": 13, "customer": 9007199254740993}"#, "checkout-42");
    publish("43", "invoice.requested", r#"{"total": 13}"#, "checkout-43");
    publish(MARKUP, MARKUP, &format!("\"13 {MARKUP}\""), MARKUP);

    let relay = outbox.folder.leading_relay();
    outbox.wait_for_status("dead", 3);

    let mut node = tests_of("dashboard", &relay);
    node.env("POSTBOX", POSTBOX).env("DATABASE_URL", database_url(&outbox));
    run(node.env("RECEIVER", &receiver.url));

    // The script has repaired the webhook, retried the event of order 42, and discarded the one with markup.
    let accepted = receiver.accepted();
    assert_eq!(accepted.iter().filter(|body| body.contains("9007199254740993")).count(), 1, "{accepted:?}");
    assert!(!accepted.iter().any(|body| body.contains(MARKUP)), "a discarded event was sent: {accepted:?}");
    relay.stop();
}

#[test]
fn a_tenant_is_found_and_repaired_in_chromium() {
    // `ODD_NAME` has characters that need escaping in HTML and in URLs.
    let shops = Shops::new(&["acme", "idle", ODD_NAME], &tokens());
    shops.add_unmigrated("broken");
    shops.publish("acme", "13");
    shops.publish(ODD_NAME, "913");

    let relay = shops.folder.relay(&[]);
    shops.wait_for_dead("acme", 1);
    shops.wait_for_dead(ODD_NAME, 1);

    run(tests_of("tenants", &relay).env("TENANT", ODD_NAME));

    // The script repairs only the tenant that it was given, which must not affect the other one.
    assert_eq!(shops.dead(ODD_NAME), 0);
    assert_eq!(shops.dead("acme"), 1);
    relay.stop();
}

fn database_url(outbox: &Site) -> String {
    outbox.folder.shell("printf %s \"$DATABASE_URL\"").stdout
}
