//! Tests that need no server: help texts, usage and configuration errors, and the redaction of secrets.
//!
//! `failed_with` asserts the exit code and words of the error. Code 2 is a usage or configuration error, and 3 means that
//! the command ran and found a problem. Without a URL, postbox uses the SQLite file `postbox.db` in the test's folder.

use crate::support::harness::Folder;

#[test]
fn help_names_every_command_and_exit_code() {
    let help = Folder::new().ok(&["--help"]).stdout;
    for word in [
        "relay",
        "migrate",
        "publish",
        "status",
        "check",
        "trace",
        "config",
        "schema",
        "Exit codes:",
        "128+",
        "POSTBOX__SECTION__KEY",
    ] {
        assert!(help.contains(word), "no {word} in {help}");
    }

    for command in ["relay", "migrate", "publish", "status", "check", "trace", "config", "schema"] {
        let help = Folder::new().ok(&[command, "--help"]).stdout;
        assert!(help.contains("Examples:"), "{help}");
    }
}

#[test]
fn the_schema_is_a_prefix_on_sqlite_as_help_says() {
    let folder = Folder::new().env("POSTBOX__SOURCE__SCHEMA", "shop");
    let help = folder.ok(&["migrate", "--help"]).stdout;
    assert!(help.contains("POSTBOX__SOURCE__SCHEMA") && help.contains("shop_outbox"), "{help}");

    folder.ok(&["migrate"]);
    folder.ok(&["publish", "order", "1", "order.placed", "{}"]);

    let file = rusqlite::Connection::open(folder.file("postbox.db")).unwrap();
    let count = |sql| file.query_row(sql, [], |row| row.get::<_, i64>(0)).unwrap();
    assert_eq!(count("SELECT count(*) FROM shop_outbox"), 1);
    assert_eq!(count("SELECT count(*) FROM sqlite_schema WHERE name LIKE 'postbox%'"), 0);
}

#[test]
fn schema_check_reports_incompatible_changes() {
    let folder = Folder::new().env("POSTBOX_CONFIG", "not there"); // it needs neither configuration nor database
    let schema = |name: &str, text: &str| std::fs::write(folder.file(name), text).unwrap();
    schema("1.json", r#"{"properties": {"total": {"type": "integer"}}}"#);
    schema("2.json", r#"{"properties": {"total": {"type": "integer"}, "note": {"type": "string"}}}"#);
    schema("3.json", r#"{"properties": {"total": {"type": "string"}}}"#);
    schema("list.json", "[1]");

    assert!(folder.ok(&["schema", "check", "1.json", "2.json"]).stdout.starts_with("compatible"));
    let broken = folder.run(&["schema", "check", "1.json", "3.json"]);
    // The changed type counts twice, because it breaks both old and new consumers.
    broken.failed_with(3, &["2 changes are not compatible", "a new event type"]);
    assert!(broken.stdout.contains("old consumers  total: type changed from integer to string"), "{}", broken.stdout);

    let json = folder.run(&["schema", "check", "2.json", "1.json", "--json"]).stdout;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json, serde_json::json!([{"field": "note", "what": "field removed", "breaks": "old_consumers"}]));

    folder.run(&["schema", "check", "1.json", "list.json"]).failed_with(2, &["list.json", "not a JSON Schema"]);
    folder.run(&["schema", "check", "1.json", "none.json"]).failed_with(2, &["none.json"]);
}

/// A typo in a variable must not create a stream that prints payloads. The demo's fake orders must not reach a real sink.
#[test]
fn a_mistyped_stream_and_a_demo_with_a_sink_are_refused() {
    let mistyped = Folder::new().env("POSTBOX__STREAM__MIAN__DEAD", "block");
    mistyped.run_relay(&[]).failed_with(2, &["stream.mian has no sink", "main"]);

    let config = "[stream.main]\nsink = \"webhook\"\n[stream.main.webhook]\nurl = \"http://127.0.0.1:1/\"\n\
                  allow_private = true\nsecret = \"whsec_c2VjcmV0LWtleS1vZi10aGlzLXRlc3Q=\"\n";
    Folder::with_config(config).run_relay(&["--demo"]).failed_with(2, &["fake orders"]);

    Folder::new().env("RUST_LOG", "debgu").run_relay(&[]).failed_with(2, &["debgu", "is not a level"]);
}

#[test]
fn an_unknown_key_gets_its_location_and_a_suggestion() {
    let folder = Folder::with_config("[source]\n\n[relay]\ndrain_timout = \"5s\"\n");
    for command in [&["relay"][..], &["status"], &["check"], &["config", "print"]] {
        let words = ["postbox.toml:4: unknown key `drain_timout`", "did you mean `drain_timeout`?"];
        folder.run(command).failed_with(2, &words);
    }

    let folder = Folder::new().env("POSTBOX__RELAY__LEESE", "1s");
    folder.run(&["relay"]).failed_with(2, &["POSTBOX__RELAY__LEESE", "did you mean `lease`?"]);

    let folder = Folder::new().env("POSTBOX_CONFIG", "");
    folder.run(&["relay"]).failed_with(2, &["POSTBOX_CONFIG is empty", "unset it"]);
}

#[test]
fn a_mistyped_variable_gets_a_suggestion() {
    for (name, suggestion) in [
        ("POSTBOX_SOURCE_URL", "POSTBOX__SOURCE__URL"),
        ("POSTBOX_SOURCE__URL", "POSTBOX__SOURCE__URL"),
        ("POSTBOX_RELAY_LEESE", "POSTBOX__RELAY__LEASE"),
        ("POSTBOX_STREAM_MAIN_KAFKA_BROKERS", "POSTBOX__STREAM__MAIN__KAFKA__BROKERS"),
        ("POSTBOX_KONFIG", "POSTBOX_CONFIG"),
    ] {
        let folder = Folder::new().env(name, "sqlite:other.db");
        let words = [name, &format!("did you mean {suggestion}?")];
        for command in [&["migrate"][..], &["status"], &["check"], &["config", "print"]] {
            folder.run(command).failed_with(2, &words);
        }
        folder.run_relay(&[]).failed_with(2, &words);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "no file is created");
    }

    // These are not typos: the test kit uses the first, and Kubernetes sets the others for a Service named after postbox.
    let folder = Folder::new().env("POSTBOX_CACHE", "/tmp").env("POSTBOX_SERVICE_HOST", "10.0.0.7");
    folder
        .env("POSTBOX_RELAY_PORT_80_TCP", "tcp://10.0.0.7:80")
        .env("POSTBOX_PORT", "tcp://10.0.0.7:80")
        .ok(&["migrate"]);
}

#[test]
fn usage_errors_exit_with_2_and_a_hint() {
    let folder = Folder::new();
    folder.run(&["relai"]).failed_with(2, &["relay"]);
    // An event id must be a UUID, and `--roles` needs `--print`.
    folder.run(&["trace", "42"]).failed_with(2, &["42"]);
    folder.run(&["migrate", "--roles", "a,b"]).failed_with(2, &["--print"]);
    folder.run(&["--config", "nowhere.toml", "status"]).failed_with(2, &["nowhere.toml", "postbox config default"]);

    let folder = Folder::new().env("DATABASE_URL", "oracle://u:s3cret@h/d");
    for command in [&["relay"][..], &["status"]] {
        let exited = folder.run(command);
        exited.failed_with(2, &["oracle://", "sqlite:"]);
        assert!(!exited.stderr.contains("s3cret"), "{}", exited.stderr);
    }
}

#[test]
fn migrate_prints_the_consumer_schema_for_mysql() {
    // The schema's name ends with a backtick, which the script must escape by doubling it.
    let folder = Folder::new().env("DATABASE_URL", "mysql://u:s3cret@h/d").env("POSTBOX__SOURCE__SCHEMA", "inbox`");
    let printed = folder.ok(&["migrate", "inbox", "requests", "--print"]).stdout;
    assert!(["CREATE TABLE `inbox```.inbox ", "`inbox```.begin_request"].iter().all(|sql| printed.contains(sql)));

    let grants = folder.ok(&["migrate", "inbox", "--print", "--roles", "shop"]).stdout;
    assert!(grants.contains("GRANT EXECUTE ON FUNCTION `inbox```.accept TO `shop`"), "{grants}");

    folder.run(&["migrate", "audit"]).failed_with(2, &["no audit for MySQL", "outbox, inbox, queue, requests"]);
}

#[cfg(feature = "server-tests")] // the binary must have Kafka
#[test]
fn a_missing_sink_table_and_an_unsafe_option_are_refused() {
    let kafka = || Folder::new().env("POSTBOX__STREAM__MAIN__SINK", "kafka");
    kafka().run(&["relay"]).failed_with(2, &["[stream.main.kafka]"]);

    let wrong = kafka().env("POSTBOX__STREAM__MAIN__KAFKA__BROKERS", "127.0.0.1:1");
    // With `acks=1`, a broker's failure could lose acknowledged events.
    let wrong = wrong.env("POSTBOX__STREAM__MAIN__KAFKA__OPTIONS__ACKS", "1");
    wrong.run(&["relay"]).failed_with(2, &["acks", "cannot be set"]);
}

#[cfg(feature = "server-tests")] // the binary must have Kafka
#[test]
fn an_invalid_configuration_creates_no_files() {
    let webhook = "[stream.main]\nsink = \"webhook\"\n[stream.main.webhook]\n";
    let secret = "secret = \"whsec_c2VjcmV0LWtleS1vZi10aGlzLXRlc3Q=\"\n";
    let kafka = "sink = \"kafka\"\n[stream.main.kafka]\nbrokers = ";

    for (config, words) in [
        (format!("{webhook}{secret}url = \"ftp://h/\"\n"), &["stream.main", "`url`", "ftp"][..]),
        (format!("{webhook}secret = \"no key\"\n"), &["stream.main", "secret"]),
        (format!("{webhook}secret_file = \"nowhere\"\n"), &["`secret_file` nowhere"]),
        (format!("{webhook}{secret}ca_file = \"nowhere\"\n"), &["`ca_file` nowhere"]),
        (format!("[stream.main]\n{kafka}\"h:port\"\n"), &["`brokers`", "host:9092"]),
        // The broker `h` is on another machine, so unencrypted traffic must be chosen explicitly.
        (
            format!("[stream.main]\n{kafka}\"h:9092, localhost:9092\"\n"),
            &[
                "stream.main",
                "(h:9092)",
                "set security = \"ssl\"",
                "security = \"plaintext\" if you accept unencrypted traffic",
            ],
        ),
        (format!("[stream.main]\n{kafka}\"localhost:9092\"\noptions = {{ no_such = \"1\" }}\n"), &["no_such"]),
        // Kafka allows no space in a topic, whether the name is fixed or a template.
        (
            format!("[stream.main]\nroutes = [{{ topic = \"a b\" }}]\n{kafka}\"localhost:9092\"\n"),
            &["stream.main.routes", "\"a b\""],
        ),
        (
            format!("[stream.main]\nroutes = [{{ topic = \"my shop.{{event_type}}\" }}]\n{kafka}\"localhost:9092\"\n"),
            &["stream.main.routes", "\"my shop.\""],
        ),
        ("[stream.main]\nroutes = [{ topic = \"{no_such}\" }]\n".into(), &["stream.main.routes", "{no_such}"]),
        ("[stream.main]\nroutes = [{ topic = \"t\", ignore = true }]\n".into(), &["stream.main.routes", "remove one"]),
        // This route would also ignore the heartbeat, which then could not test the path to the broker.
        (
            "[heartbeat]\nevery = \"1m\"\n[stream.main]\nroutes = [{ ignore = true }]\n".into(),
            &["stream.main.routes", "heartbeat"],
        ),
        ("[source]\npassword_file = \"nowhere\"\n".into(), &["nowhere", "password_file"]),
    ] {
        let folder = Folder::with_config(&config);
        let files = || std::fs::read_dir(folder.path()).unwrap().map(|f| f.unwrap().file_name()).collect::<Vec<_>>();
        let before = files();

        for args in [&[][..], &["--demo"]] {
            folder.run_relay(args).failed_with(2, words);
        }
        assert_eq!(folder.run(&["check"]).code, Some(2), "{config}");
        assert_eq!(files(), before, "{config}");
    }
}

#[cfg(feature = "server-tests")] // the binary must have Kafka
#[test]
fn check_warns_once_of_plain_text_that_leaves_this_machine() {
    let warnings = |brokers: &str| {
        let folder = Folder::new().env("POSTBOX__STREAM__MAIN__SINK", "kafka");
        let folder = folder.env("POSTBOX__STREAM__MAIN__KAFKA__BROKERS", brokers);
        let check = folder.env("POSTBOX__STREAM__MAIN__KAFKA__SECURITY", "plaintext").run(&["check"]);
        assert_eq!(check.code, Some(3), "{check:?}"); // the brokers are unreachable
        check.stdout.lines().filter(|line| line.contains("plain text")).map(str::to_owned).collect::<Vec<_>>()
    };

    let warned = warnings("kafka-1.invalid:9092, kafka-2.invalid:9092");
    let expected = "WARN  stream main: sink kafka: events go to kafka-1.invalid:9092, kafka-2.invalid:9092 in";
    assert!(matches!(&warned[..], [line] if line.contains(expected)), "{warned:?}");
    assert!(warnings("localhost:1").is_empty());
}

#[test]
fn environment_variables_that_cannot_be_read_are_named() {
    use std::os::unix::ffi::OsStrExt;

    let value = std::ffi::OsStr::from_bytes(b"sqlite:\xff.db");
    for wrong in ["postbox=[".as_ref(), "postbox[a]=debug".as_ref(), "info,postbox=loud".as_ref(), value] {
        let folder = Folder::new().env("DATABASE_URL", "sqlite:postbox.db").env("RUST_LOG", wrong);
        folder.run_relay(&[]).failed_with(2, &["RUST_LOG"]);
        let check = folder.run(&["check"]);
        assert!(check.code == Some(2) && check.stdout.contains("RUST_LOG"), "{check:?}");
        assert!(!folder.file("postbox.db").exists());
    }

    for name in ["DATABASE_URL", "POSTBOX__SOURCE__URL"] {
        Folder::new().env(name, value).run(&["status"]).failed_with(2, &[name, "UTF-8"]);
    }
}

#[test]
fn the_default_file_is_a_configuration_that_changes_nothing() {
    let folder = Folder::new();
    let default = folder.ok(&["config", "default"]).stdout;
    let printed = folder.ok(&["config", "print"]).stdout;

    let written = Folder::with_config(&default);
    assert_eq!(written.ok(&["config", "print"]).stdout, printed);

    // The output of `config print` is itself a valid configuration.
    let again = Folder::with_config(&printed);
    assert_eq!(again.ok(&["config", "print"]).stdout, printed);
}

#[cfg(feature = "server-tests")] // the binary must have Kafka
#[test]
fn no_secret_is_in_any_output() {
    let folder = Folder::new();
    let secret = "p@ss:/%word";
    std::fs::write(folder.file("pw"), secret).unwrap();
    let config = "[source]\nurl = \"postgres://relay@127.0.0.1:1/shop\"\npassword_file = \"pw\"\n\
                  [stream.main]\nsink = \"kafka\"\n[stream.main.kafka]\nbrokers = \"127.0.0.1:1\"\n\
                  options = { \"ssl.key.password\" = \"p@ss:/%word\" }\n";
    std::fs::write(folder.file("postbox.toml"), config).unwrap();
    // Here the password is not percent-encoded, so a URL parser can take parts of it for the host or the path.
    let raw = Folder::new().env("DATABASE_URL", "postgres://relay:p@ss:/%word@127.0.0.1:1/shop");

    let commands = [&["config", "print"][..], &["status"], &["check"], &["check", "--json"], &["migrate"], &["relay"]];
    for folder in [&folder, &raw] {
        for command in commands {
            // Nothing listens on port 1. The relay would wait for its database forever, so it is stopped at its first error.
            let exited = folder.run_until_first_error(command);
            let output = exited.stdout + &exited.stderr;
            assert!(!output.contains("%word") && !output.contains("p@ss"), "postbox {}: {output}", command.join(" "));
        }
    }
}

#[test]
fn migrate_prints_what_it_would_run() {
    let sqlite = Folder::new().ok(&["migrate", "--print"]).stdout;
    assert!(sqlite.contains("CREATE TABLE") && sqlite.contains("postbox_outbox"), "{sqlite}");

    let postgres = Folder::new().env("DATABASE_URL", "postgres://h/d");
    let script = postgres.ok(&["migrate", "--print"]).stdout;
    let drops_something = ["DROP TABLE", "DROP SCHEMA", "DROP COLUMN"].iter().any(|drop| script.contains(drop));
    assert!(script.contains("CREATE SCHEMA") && !drops_something, "{script}");

    let grants = postgres.ok(&["migrate", "--print", "--roles", "shop,shop_relay"]).stdout;
    assert!(grants.contains("\"shop_relay\"") && !grants.contains("CREATE TABLE"), "{grants}");

    Folder::new()
        .run(&["migrate", "--print", "--roles", "a,b"])
        .failed_with(2, &["roles is not supported by this source (SQLite)"]);
}
