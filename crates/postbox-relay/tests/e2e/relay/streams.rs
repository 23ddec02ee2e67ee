//! Several streams and databases in one process: what keeps one from working leaves the others alone.

use crate::monitoring::{address, get, not_ready, ready, reasons};
use crate::support::harness::{Folder, until};
use crate::support::postgres::{execute, migrated};
use postbox_testkit::services::{Mode, PgVersion, Postgres, TcpProxy};
use std::net::{Ipv4Addr, TcpListener};

const TWO_STREAMS: &str = "[stream.main]\nsink = \"stdout\"\n[stream.audit]\nsink = \"stdout\"\n";

const WEBHOOK: &str = "[stream.main]\nsink = \"webhook\"\n[stream.main.webhook]\nurl = \"http://127.0.0.1:9/\"\nallow_private = true\nsecret = \"whsec_c2VjcmV0LWtleS1vZi10aGlzLXRlc3Q=\"\n";

/// Typed in a shell, say, with the database's URL alone, before the service came.
#[test]
fn a_relay_without_a_sink_prints_nothing_more_once_the_events_have_a_place() {
    for folder in [migrated().0, Folder::new()] {
        let printing = folder.leading_relay();
        std::fs::write(folder.file("postbox.toml"), WEBHOOK).unwrap();
        let service = folder.leading_relay();
        printing.stderr.wait_for("would miss its events");
        service.stop();
    }
}

/// Typed in a shell, say, with the database's URL alone.
#[test]
fn a_relay_without_a_sink_prints_nothing_that_goes_elsewhere() {
    for folder in [migrated().0, Folder::new()] {
        let file = folder.file("postbox.toml");
        folder.leading_relay().stop();
        for config in ["[stream.main]\nsink = \"stdout\"\n", WEBHOOK] {
            folder.leading_relay().stop();
            std::fs::write(&file, config).unwrap();
            folder.leading_relay().stop();
            std::fs::remove_file(&file).unwrap();
        }
        folder.run(&["relay"]).failed_with(1, &["would miss its events", "postbox relay --config"]);
    }
}

/// One is refused since its database divides it otherwise, the other one flows. Then that is mended.
#[test]
fn a_refused_stream_leaves_the_others_alone_and_needs_no_restart() {
    let (folder, _) = migrated();
    std::fs::write(folder.file("postbox.toml"), TWO_STREAMS).unwrap();
    let relay = folder.leading_relay();
    ready(&relay); // each has one shard now
    relay.stop();
    std::fs::write(folder.file("postbox.toml"), format!("{TWO_STREAMS}shards = 2\n")).unwrap();
    let relay = folder.relay(&[]);
    let line = relay.stderr.wait_for("other streams continue");
    assert!(line.contains("ERROR") && line.contains("postbox reshard audit 2"), "{line}");
    not_ready(&relay, "database", &["\"stream\":\"audit\"", "postbox reshard audit 2"]);
    until("the other one is well", || reasons(&address(&relay)).iter().all(|reason| reason["stream"] == "audit"));
    let id = folder.ok(&["publish", "order", "1", "order.placed", "1"]).stdout;
    relay.stdout.wait_for(id.trim());
    let status = folder.ok(&["status"]).stdout;
    assert!(status.contains("audit: last error: ") && status.contains("postbox reshard audit 2"), "{status}");

    folder.ok(&["reshard", "audit", "2"]);
    relay.stdout.wait_until(|lines| lines.iter().filter(|line| line.contains(id.trim())).count() == 2);
    ready(&relay);
    relay.stop();
}

/// The destination of one takes requests and never answers.
#[test]
fn a_stream_whose_destination_is_out_leaves_the_others_alone() {
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = silent.local_addr().unwrap().port();
    for folder in [migrated().0, Folder::new()] {
        let config = format!(
            "[relay]\ndrain_timeout = \"1s\"\n[stream.main]\nsink = \"stdout\"\n[stream.hook]\nsink = \"webhook\"\n[stream.hook.webhook]\n\
             url = \"http://127.0.0.1:{port}/\"\nallow_private = true\nsecret = \"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\"\n"
        );
        std::fs::write(folder.file("postbox.toml"), config).unwrap();
        let relay = folder.leading_relay();
        for n in 0..20 {
            let id = folder.ok(&["publish", "order", &n.to_string(), "order.placed", "1"]).stdout;
            relay.stdout.wait_for(id.trim());
        }
        until("all of the other one's are recorded", || {
            let status = folder.json(&["status", "--json"]);
            let of = |name: &str| status.as_array().unwrap().iter().find(|s| s["stream"] == name).unwrap().clone();
            (of("main")["pending"].as_u64(), of("hook")["pending"] == 0) == (Some(0), false)
        });
        relay.stop();
    }
}

/// As where nobody has run `postbox migrate`: whoever started the process sees it end, and why.
#[test]
fn a_process_ends_when_all_its_streams_are_refused_and_none_has_worked() {
    let (folder, database) = migrated();
    std::fs::write(folder.file("postbox.toml"), TWO_STREAMS).unwrap();
    execute(&database, "DROP SCHEMA postbox CASCADE");
    folder.run_relay(&[]).failed_with(1, &["postbox: schema", "postbox migrate"]);
}

/// A SQLite file beside a PostgreSQL database, each with a stream of its own; and the way to the second.
fn two_databases() -> (Folder, String, TcpProxy) {
    let server = Postgres::shared(PgVersion::installed());
    let database = server.create_database().rsplit('/').next().unwrap().to_owned();
    let proxy = TcpProxy::start(server.port()).unwrap();
    let config = "[source]\nurl = \"sqlite:shop.db\"\n[sources.billing]\nretention = \"30d\"\n\
                  [stream.main]\nsink = \"stdout\"\n[stream.invoices]\nsource = \"billing\"\nsink = \"stdout\"\n";
    let url = format!("postgres://postgres:s3cret@127.0.0.1:{}/{database}", proxy.port());
    (Folder::with_config(config).env("POSTBOX__SOURCES__BILLING__URL", &url), database, proxy)
}

#[test]
fn one_process_serves_two_databases_and_the_outage_of_one_leaves_the_other_alone_full_tier() {
    let (folder, database, proxy) = two_databases();
    folder.run(&["migrate", "--source", "billing"]).failed_with(0, &["source billing: created the outbox tables"]);
    // Its file is not there yet: refused, while the other one works.
    let relay = folder.leading_relay();
    not_ready(&relay, "database", &["\"stream\":\"main\"", "postbox migrate"]);
    folder
        .run(&["migrate"])
        .failed_with(0, &["created the outbox tables", "source billing: the outbox tables are at version"]);
    ready(&relay);
    let published = |args: &[&str]| folder.ok(&[&["publish"], args].concat()).stdout.trim().to_owned();
    relay.stdout.wait_for(&published(&["order", "1", "order.placed", "1"]));
    relay.stdout.wait_for(&published(&["invoice", "1", "invoice.sent", "1", "--source", "billing"]));

    proxy.set(Mode::Refuse);
    not_ready(&relay, "database", &["\"stream\":\"invoices\""]);
    relay.stdout.wait_for(&published(&["order", "2", "order.placed", "2"]));
    assert!(reasons(&address(&relay)).iter().all(|reason| reason["stream"] == "invoices"));
    let status = folder.run(&["status"]);
    status.failed_with(1, &["source billing: ", "connect"]);
    assert!(status.stdout.contains("main") && !status.stdout.contains("invoices"), "{}", status.stdout);
    let sql = "SELECT postbox.publish('invoice', '2', 'invoice.sent', '2')";
    let waits = execute(&database, sql)[0][0].clone().unwrap();
    proxy.set(Mode::Pass);
    relay.stdout.wait_for(&waits);
    ready(&relay);
    for series in [
        "postbox_retention_seconds 604800",
        "postbox_retention_seconds{source=\"billing\"} 2592000",
        "postbox_owned_shards{source=\"billing\",stream=\"invoices\",shard=\"0\"} 1",
        "postbox_owned_shards{stream=\"main\",shard=\"0\"} 1",
    ] {
        // What the database tells comes with its next answer.
        until(series, || get(&address(&relay), "/metrics").2.contains(series));
    }
    relay.stop();
}

#[test]
fn commands_find_the_database_of_a_stream_and_of_an_event() {
    let (folder, database, _proxy) = two_databases();
    let routes = "routes = [{ event_type = \"invoice.sent\", topic = \"t\" }]\n"; // of the last stream
    let config = std::fs::read_to_string(folder.file("postbox.toml")).unwrap();
    std::fs::write(folder.file("postbox.toml"), format!("{config}{routes}")).unwrap();
    folder.ok(&["migrate"]);
    let relay = folder.relay(&[]);
    ready(&relay);
    std::fs::write(folder.file("more.toml"), format!("{config}{routes}[stream.new]\nsink = \"stdout\"\n")).unwrap();
    let status = folder.ok(&["status", "--config", "more.toml"]).stdout;
    assert!(status.contains("new: no relay has started this stream yet"), "{status}");
    let order = folder.ok(&["publish", "order", "1", "order.placed", "1"]).stdout.trim().to_owned();
    let lost = folder.ok(&["publish", "invoice", "1", "invoice.lost", "1", "--source", "billing"]).stdout;
    let state = |id: &str| folder.json(&["trace", id.trim(), "--json"])[0]["state"].clone();
    until("both are settled", || state(&order) == "published" && state(&lost) == "dead");
    let slip = folder.run(&["publish", "invoice", "1", "invoice.sent", "1", "--source", "biling"]);
    slip.failed_with(2, &["there is no source biling", "billing"]);
    assert!(folder.ok(&["events", "show", lost.trim()]).stdout.contains("invoice.lost"));
    let listed = folder.json(&["events", "list", "--json"]);
    assert_eq!([&listed[0]["stream"], &listed[1]["stream"]], ["invoices", "main"], "the newest first");
    folder.run(&["events", "discard", lost.trim(), "--yes"]).failed_with(2, &["--stream", "invoices, main"]);
    let elsewhere = ["events", "replay", lost.trim(), "--stream", "main", "--to", "invoices", "--yes"];
    folder.run(&elsewhere).failed_with(2, &["invoices reads another database", "--to"]);
    folder.ok(&["events", "discard", lost.trim(), "--stream", "invoices", "--yes"]);
    assert_eq!(state(&lost), "discarded");
    assert_eq!(folder.json(&["events", "log", "--json"])[0]["stream"], "invoices");
    folder.ok(&["reshard", "invoices", "2"]);
    folder.run(&["reshard", "main", "2"]).failed_with(1, &["SQLite"]);
    let status = folder.json(&["status", "--json"]);
    let sources: Vec<_> = status.as_array().unwrap().iter().map(|s| s["source"].as_str().unwrap_or_default()).collect();
    assert_eq!(sources, ["", "billing", "billing"], "{status}");
    let check = folder.ok(&["check"]).stdout;
    assert!(check.contains("source billing: PostgreSQL") && check.contains("shop.db: opened"), "{check}");
    folder.run(&["rebase", "--yes"]).failed_with(0, &["source billing: nothing to do"]);
    let printed = folder.ok(&["config", "print"]).stdout;
    assert!(printed.contains("[sources.billing]") && !printed.contains("s3cret"), "{printed}");
    // A stream that was read from the other database before is forgotten there.
    execute(&database, "INSERT INTO postbox.lease (stream, shard) VALUES ('main', 0)");
    let check = folder.run(&["check"]);
    assert!(check.code == Some(3) && check.stdout.contains("postbox retire main"), "{check:?}");
    folder.ok(&["retire", "main", "--yes"]);
    folder.ok(&["check"]);
    relay.stop();
}

/// An event that is older than the retention, in a stream that nobody serves, then dead in one that is served.
#[test]
fn status_and_metrics_tell_for_which_stream_retention_waits() {
    let old =
        "INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type, created_at) VALUES ('a', '1', 'lost', ";
    let (postgres, database) = migrated();
    let sqlite = Folder::new();
    sqlite.ok(&["migrate"]);
    let file = rusqlite::Connection::open(sqlite.file("postbox.db")).unwrap();
    let in_sqlite = |sql: &str| file.execute_batch(&sql.replace("NOW", "unixepoch() * 1000 - 10 * 86400000")).unwrap();
    let in_postgres = |sql: &str| {
        drop(execute(&database, &sql.replace("postbox_", "postbox.").replace("NOW", "now() - interval '10 days'")))
    };
    in_sqlite("INSERT INTO postbox_lease (stream, epoch, lasts) VALUES ('old', 1, 0)");
    in_postgres("INSERT INTO postbox_lease (stream, shard) VALUES ('old', 0)");
    for (folder, run) in [(&sqlite, &in_sqlite as &dyn Fn(&str)), (&postgres, &in_postgres)] {
        let config = "[stream.main]\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";
        std::fs::write(folder.file("postbox.toml"), config).unwrap();
        run(&format!("{old}NOW)"));
        let relay = folder.leading_relay();
        let days = |stream: &str| {
            let status = folder.json(&["status", "--json"]);
            let shard = status.as_array().unwrap().iter().find(|s| s["stream"] == stream).cloned();
            (shard.unwrap()["retention_waits_s"].as_f64().unwrap_or_default() / 86_400.0).round()
        };
        until("it is dead", || folder.json(&["status", "--json"])[0]["dead"] == 1);
        assert_eq!(
            (days("old"), days("main")),
            (3.0, 0.0),
            "ten days, of which seven are the retention; what is held keeps nothing else"
        );
        let status = folder.ok(&["status"]).stdout;
        for words in [
            "old: retention has waited 3d",
            "postbox retire old",
            "main: an event written 10d ago is dead",
            "--state dead",
        ] {
            assert!(status.contains(words), "no {words} in {status}");
        }
        let address = address(&relay);
        let told = |series: &str| get(&address, "/metrics").2.lines().any(|line| line.starts_with(series));
        until("the metric tells it", || told("postbox_retention_wait_seconds{stream=\"old\",shard=\"0\"} 259"));
        folder.ok(&["retire", "old", "--yes"]);
        folder.ok(&["events", "discard", "--state", "dead", "--yes"]);
        let status = folder.ok(&["status"]).stdout;
        assert!(!status.contains("is dead") && !status.contains("retention"), "{status}");
        relay.stop();
    }
}
