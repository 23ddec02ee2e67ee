//! Checks which source `postbox init` recommends, and the configuration that it generates for that source.

use super::Project;
use super::sinks::check_operations_files;
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};

const EXISTING: [&str; 4] = ["none", "outbox-table", "debezium", "event-store"];

#[test]
fn the_source_follows_the_database_and_the_existing_table() {
    // One source for each value of `EXISTING`. `log` is postbox's own outbox.
    for (database, sources) in [
        ("postgres", ["log", "table", "wal", "event_store"]),
        // postbox does not read MySQL's binary log, and polls every existing table there.
        ("mysql", ["log", "table", "table", "table"]),
        ("sqlite", ["log"; 4]),
        ("dynamodb", ["dynamodb"; 4]),
    ] {
        for (existing, source) in EXISTING.into_iter().zip(sources) {
            let project = Project::new(&["--database", database, "--existing", existing]);
            // The configuration may need the URL that the generated README exports, in its section "Run the ...".
            let commands = project.listing("Run the", "sh");
            let export = commands.lines().find(|line| line.starts_with("export DATABASE_URL")).unwrap_or_default();
            let loaded: toml::Table = project.shell(&format!("{export}\npostbox config print")).parse().unwrap();

            let source_type = loaded["source"].get("type").map_or(Some("log"), toml::Value::as_str);
            assert_eq!(source_type, Some(source));
            // `init` generates a service and its consumer only for PostgreSQL.
            assert_eq!(project.has_consumer(), database == "postgres");
            // This asserts that the generated alerts link to sections of the generated runbook.
            check_operations_files(&project);
        }
    }
}

/// Uses its own server, because creating a replication slot waits for all of a server's transactions.
#[test]
fn every_existing_source_delivers_what_the_service_writes() {
    // The WAL source creates its replication slot only on a server that has this limit.
    let extra = [("max_slot_wal_keep_size".into(), "1GB".into())].into();
    let server = Postgres::start_with(PgVersion::installed(), &PgOptions { extra, ..PgOptions::default() }).unwrap();

    for existing in EXISTING.into_iter().filter(|existing| *existing != "none") {
        let database = existing.replace('-', "_");
        let project =
            Project::new(&["--existing", existing, "--domain", &database, "--broker", "stdout", "--language", "rust"]);
        // This runs the README's setup commands, without further exports. They append the database's name to the URL.
        project.set_up(&server.url(""), "");

        // Running the generated service's SQL tests it without compiling the service.
        let code = project.read("src/events.rs");
        let (_, from_statement) = code.split_once("sqlx::query(\"").unwrap();
        let (publish, _) = from_statement.split_once('"').unwrap();

        let home = project.home.env("DATABASE_URL", &server.url(&database));
        let relay = home.leading_relay();
        // The call of `audit` fails unless the setup has also installed the audit trail.
        let transaction = format!(
            "PREPARE publish AS {publish}; SELECT postbox.audit('order', '42', 'order.placed');
             EXECUTE publish('order', '42', 'order.placed', '{{\"total\": 10}}')"
        );
        server.execute(&database, &transaction).unwrap();

        let event: serde_json::Value = serde_json::from_str(&relay.stdout.wait_for("total")).unwrap();
        assert_eq!([&event["aggregate_type"], &event["aggregate_id"], &event["type"]], ["order", "42", "order.placed"]);
        relay.stop();
    }
}
