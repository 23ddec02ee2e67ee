//! postbox behind a real PgBouncer. Transaction mode serves the commands, and all sources but the WAL.
//!
//! A rotating pooler is in transaction mode, and moves even a lone client between sessions. Its `leftovers` are the settings,
//! locks and other state left in them. `postbox.wake` makes writers notify an idle relay. `check` asserts the exit code and
//! words of `postbox check`. `refused` asserts that a relay exits with 1 and prints the given words.

mod proxies;

use crate::support::harness::{Folder, Running, eventually, refused, until};
use crate::support::lease;
use crate::support::site::{Server, Site};
use crate::table::messages;
use postbox_testkit::services::{PgBouncer, PgBouncerPair, PgVersion, Postgres};
use serde_json::Value;

fn pooler(mode: &str) -> PgBouncer {
    PgBouncer::start(Postgres::shared(PgVersion::installed()).port(), mode).unwrap()
}

fn rotating_pooler() -> PgBouncer {
    PgBouncer::start_rotating(Postgres::shared(PgVersion::installed()).port()).unwrap()
}

/// The variable that the hints name for a direct URL.
const SOURCE_URL: &str = "POSTBOX__SOURCE__URL";

fn publish(folder: &Folder) -> String {
    folder.ok(&["publish", "order", "1", "order.placed", "{}"]).stdout.trim().into()
}

#[test]
fn a_relay_works_in_transaction_mode() {
    let site = Site::new(Server::Postgres);
    let database = &site.database;
    site.sql(&format!("ALTER DATABASE {database} SET postbox.wake = on"));
    let pooler = rotating_pooler();
    let folder = Folder::new().env("DATABASE_URL", &pooler.url(database));

    folder.ok(&["migrate"]);
    // The check passes, but names what this mode lacks: notifications from writers, and early takeover.
    folder.check(0, &["pooler or another proxy", "wake an idle relay", "before its lease expires", SOURCE_URL]);

    let relay = folder.leading_relay();
    relay.stdout.wait_for(&publish(&folder));
    // That is normal behind a pooler, so only the JSON of `status` repeats it.
    assert!(!folder.ok(&["status"]).stdout.contains("hint:"));
    assert!(folder.status()["standby_waits"].as_str().unwrap().contains("behind a pooler"));
    assert_eq!(pooler.leftovers(database).unwrap(), [""; 0]);
    relay.stop();

    let pending = publish(&folder);
    // The first change imitates a restore on another server, for `rebase`. The second is damage for `repair`.
    site.sql("UPDATE postbox.cursor SET system_id = 1; ALTER TABLE postbox.outbox_0 SET UNLOGGED");
    folder.ok(&["repair", "--yes"]);
    folder.ok(&["rebase", "--yes"]);
    folder.ok(&["reshard", "main", "2"]);
    folder.ok(&["check"]);

    let relay = folder.leading_relay();
    relay.stdout.wait_for(&pending);
    relay.stop();

    folder.ok(&["events", "index", "create", "--aggregate"]);
    assert_eq!(
        site.value("SELECT bool_and(indisvalid) AND count(*) > 1 FROM pg_index WHERE indexprs IS NOT NULL"),
        "t"
    );
    folder.ok(&["events", "index", "drop", "--aggregate"]);
    assert_eq!(pooler.leftovers(database).unwrap(), [""; 0]);

    let direct = folder.env(SOURCE_URL, &site.url);
    assert!(!direct.check(0, &["writers notify"]).contains("pooler"));
}

/// A concurrent build runs outside a transaction, and so without postbox's settings.
#[test]
fn the_hint_ends_a_roles_timeout_for_an_index() {
    let site = Site::migrated(Server::Postgres);
    site.sql(&format!("ALTER DATABASE {} SET lock_timeout = '50ms'", site.database));
    let pooler = pooler("session");
    let folder = Folder::new().env("DATABASE_URL", &pooler.url(&site.database));
    let create_index = ["events", "index", "create", "--aggregate"];

    std::thread::scope(|scope| {
        // The build waits for this statement's snapshot, until the statement is cancelled.
        let _reader = scope.spawn(|| site.try_sql("SELECT pg_sleep(600)"));
        let of_reader = "FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
        site.wait_for_sql(&format!("SELECT count(*) {of_reader}"), "1");
        let shared = folder.run(&create_index);

        let own = folder.clone().env(SOURCE_URL, &format!("{}?own_session=true", pooler.url(&site.database)));
        let mut build = own.start(&create_index);
        let has_waited = "SELECT count(*)
            FROM pg_locks l
            JOIN pg_stat_activity a USING (pid)
            WHERE a.datname = current_database() AND l.waitstart < clock_timestamp() - interval '200ms'";
        eventually(|| site.value(has_waited) == "1");
        site.sql(&format!("SELECT pg_cancel_backend(pid) {of_reader}"));

        shared.failed_with(1, &["lock timeout", "own_session=true"]);
        assert_eq!(build.wait(), 0, "{}", build.stderr.text());
    });
}

#[test]
fn archived_events_are_replayed_in_transaction_mode() {
    let site = Site::migrated(Server::Postgres);
    let pooler = PgBouncerPair::start(site.postgres().port()).unwrap();
    let folder = Folder::with_config("source = { retention = '1s', archive = 'archive' }");
    let folder = folder.env("DATABASE_URL", &pooler.url(&site.database));
    std::fs::create_dir(folder.file("archive")).unwrap();
    folder.ok(&["migrate"]);

    // The payloads have the characters that the text form of a row escapes.
    let relay = folder.leading_relay();
    site.sql(
        r#"SELECT postbox.publish('order', 'a', 'order.placed', jsonb_build_array(n, '"(é,\)"'))
           FROM generate_series(1, 5) n"#,
    );
    site.wait_for_sql("SELECT count(*) FROM postbox.outbox", "0");

    folder.ok(&["events", "replay", "--archive", "--since", "1h", "--yes"]);
    let sent = Vec::from_iter(
        messages(&relay, 10).iter().map(|message| [&message["id"], &message["payload"]].map(Value::clone)),
    );
    assert_eq!(sent[..5], sent[5..]);

    relay.stop();
    assert_eq!(pooler.leftovers(&site.database).unwrap(), [""; 0]);
}

#[test]
fn a_wrong_own_session_stops_the_relay() {
    let site = Site::migrated(Server::Postgres);
    let pooler = rotating_pooler();
    // PgBouncer opens its spare sessions only while a client is connected.
    let sessions = "SELECT count(*), pg_sleep(0.1) FROM pg_stat_activity WHERE datname = current_database()";
    until("the pool has several sessions", || {
        let rows = pooler.execute(&site.database, sessions).unwrap();
        rows[0][0].as_deref().unwrap().parse::<u32>().unwrap() >= 3
    });

    let url = format!("{}?own_session=true", pooler.url(&site.database));
    refused(&Folder::new().env("DATABASE_URL", &url), &["remove own_session=true"]);

    let leftovers = pooler.leftovers(&site.database).unwrap();
    assert!(!leftovers.iter().any(|leftover| leftover.starts_with("SET")), "{leftovers:?}");
}

/// Early takeover is off if either the holder or the standby is behind a pooler in transaction mode.
#[test]
fn a_pooled_and_a_direct_relay_wait_for_each_others_leases() {
    let site = Site::migrated(Server::Postgres);
    let pooler = rotating_pooler();
    let start = |url: &str| {
        let folder = Folder::with_config("[stream.main]\nsink = 'stdout'\nshards = 4");
        let folder = folder.env("DATABASE_URL", url).env(lease::VARIABLE, lease::SHORT); // leases must expire
        (folder.relay(&[]), folder)
    };

    let replace = |victim: Running, survivor: &Running| {
        let is_shared = "SELECT count(DISTINCT owner) = 2 AND count(owner) = 4 FROM postbox.lease";
        until("both relays have shards", || site.sql(is_shared)[0][0] == "t");
        victim.kill();

        let publish = "SELECT postbox.publish('order', n::text, 'order.placed', '{}') FROM generate_series(1, 40) n";
        for id in site.sql(publish).concat() {
            survivor.stdout.wait_for(&id);
        }
        assert!(!survivor.stderr.text().contains("taking over early"), "{}", survivor.stderr.text());
    };

    let (direct, _folder) = start(&site.url);
    let (pooled, _folder) = start(&pooler.url(&site.database));
    replace(pooled, &direct);

    let (pooled, _folder) = start(&pooler.url(&site.database));
    replace(direct, &pooled);
    assert_eq!(pooler.leftovers(&site.database).unwrap(), [""; 0]);
}

/// Runs the commands and the relay through two poolers. `insert` writes an event that no route matches.
fn commands_work_through_the_pooler(table: &str, source: &str, insert: &str) {
    let direct = Site::new(Server::Postgres);
    let pooler = PgBouncerPair::start(direct.postgres().port()).unwrap();
    direct.sql(table);
    let config = |event_type: &str| {
        format!("{source}\n[stream.main]\nsink = 'stdout'\nroutes = [{{ event_type = '{event_type}', topic = 't' }}]")
    };
    let pooled = Folder::with_config(&config("*")).env("DATABASE_URL", &pooler.url(&direct.database));
    pooled.ok(&["migrate"]);
    pooled.ok(&["migrate", "inbox"]);

    pooled.check(0, &["pooler or another proxy", "own_session=true"]);

    std::fs::write(pooled.file("postbox.toml"), config("other")).unwrap();
    direct.sql(insert);
    direct.sql(insert);
    let relay = pooled.leading_relay();
    until("both events are dead", || pooled.json(&["status", "--json"])[0]["dead"] == 2);
    relay.stop();

    let dead = pooled.json(&["events", "list", "--state", "dead", "--since", "1 hour", "--json"]);
    let [discarded, retried] = [0, 1].map(|n| dead[n]["event_id"].as_str().unwrap());
    assert!(pooled.ok(&["events", "show", retried]).stdout.contains("order.placed"));
    pooled.ok(&["events", "discard", discarded, "--why", "a test", "--yes"]);
    pooled.ok(&["events", "retry", retried, "--yes"]);

    std::fs::write(pooled.file("postbox.toml"), config("*")).unwrap();
    let relay = pooled.leading_relay();
    until("the event is published", || pooled.json(&["trace", retried, "--json"])[0]["state"] == "published");
    pooled.ok(&["events", "replay", retried, "--yes"]);
    assert!(messages(&relay, 2).iter().all(|message| message["id"] == retried));
    relay.stop();

    assert_eq!(pooler.leftovers(&direct.database).unwrap(), [""; 0]);
}

#[test]
fn commands_on_the_outbox_work_in_transaction_mode() {
    commands_work_through_the_pooler("SELECT 1", "", "SELECT postbox.publish('order', '1', 'order.placed', '{}')");
}

#[test]
fn commands_on_a_table_work_in_transaction_mode() {
    commands_work_through_the_pooler(
        "CREATE TABLE outbox (id serial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, \
         payload jsonb, created_at timestamp DEFAULT (now() AT TIME ZONE 'Asia/Tokyo'), published_at timestamptz)",
        "[source]\ntype = 'table'\ntable = { name = 'outbox', time_zone = '+09:00' }",
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'order.placed', '{}')",
    );
}

#[test]
fn a_wrong_password_through_a_pooler_stops_the_relay() {
    let site = Site::migrated(Server::Postgres);
    let pooler = PgBouncer::start_with_password(site.postgres().port(), "secret").unwrap();
    let folder =
        Folder::with_config("source.password_file = 'password'").env("DATABASE_URL", &pooler.url(&site.database));

    std::fs::write(folder.file("password"), "wrong").unwrap();
    refused(&folder, &["authentication failed", "check the user, the password"]);
    refused(&Folder::new().env("DATABASE_URL", &pooler.url(&site.database)), &["requires a password"]);

    // A byte order mark and a Windows line ending are not part of the password.
    std::fs::write(folder.file("password"), "\u{feff}secret\r\n").unwrap();
    folder.leading_relay().stop();
}

/// Whether the next writer sends a notification, as it does while the relay is idle.
const WRITERS_NOTIFY: &str = "SELECT last_value < extract(epoch FROM clock_timestamp()) * 1000 FROM postbox.wake";

#[test]
fn a_relay_behind_a_session_pooler_is_woken() {
    let direct = Site::migrated(Server::Postgres);
    let database = &direct.database;
    direct.sql(&format!("ALTER DATABASE {database} SET postbox.wake = on"));
    let pooler = pooler("session");
    let folder = Folder::new().env("DATABASE_URL", &pooler.url(database));
    let query_value = |sql: &str| direct.value(sql);

    let folder = folder.env("POSTBOX__SOURCE__LISTEN_URL", &pooler.url(database));
    folder.check(0, &["WARN  listen_url", "own_session=true"]);
    let folder = folder.env("POSTBOX__SOURCE__LISTEN_URL", &format!("{}?own_session=true", pooler.url(database)));
    folder.check(0, &["listen_url: connected"]);

    let relay = folder.leading_relay();
    for _ in 0..3 {
        until("the relay is idle", || query_value(WRITERS_NOTIFY) == "t");
        let id = direct.folder.ok(&["publish", "order", "1", "order.placed", "{}"]).stdout;
        relay.stdout.wait_for(id.trim());
    }

    let listening =
        r#"SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND query ~ 'LISTEN\s"'"#;
    until("the relay listens", || query_value(listening) == "1");
    folder.ok(&["status"]);
    relay.stop();
}

/// Applications often connect through a pooler in transaction mode. Every way of writing an event must work there, with more
/// clients than the pool has sessions, and must wake a relay that connects directly.
#[test]
fn writers_behind_a_transaction_pooler_wake_the_relay() {
    let site = Site::migrated(Server::Postgres);
    let database = &site.database;
    site.sql(&format!("ALTER DATABASE {database} SET postbox.wake = on"));
    let pooler = pooler("transaction");
    let relay = site.folder.leading_relay();
    let is_idle = || site.sql(WRITERS_NOTIFY)[0][0] == "t";

    let call = "SELECT postbox.publish('order', '1', 'order.placed', '1')";
    let insert = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
                  VALUES ('order', '1', 'order.paid')
                  RETURNING event_id";
    for sql in [call, insert] {
        until("the relay is idle", is_idle);
        let rows = pooler.execute(database, sql).unwrap();
        relay.stdout.wait_for(rows[0][0].as_deref().unwrap());
    }

    until("the relay is idle", is_idle);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let ids = runtime.block_on(async {
        let url = || pooler.url(database);
        let writers: Vec<_> = (0..CLIENTS).map(|n| tokio::spawn(publish_with_each_driver(url(), n))).collect();
        let mut ids = Vec::new();
        for writer in writers {
            ids.extend(writer.await.unwrap());
        }

        let clients: Vec<_> = (0..CLIENTS).map(|_| tokio::spawn(reuse_prepared_statement(url()))).collect();
        let mut failures = 0;
        for client in clients {
            failures += usize::from(client.await.unwrap().is_err());
        }
        assert!(failures > 0, "the pooler must lose prepared statements, or this test shows nothing");
        ids
    });

    assert_eq!(ids.len(), CLIENTS * 2 * TRANSACTIONS_PER_DRIVER);
    for id in &ids {
        relay.stdout.wait_for(id);
    }
    relay.stop();
}

/// More than the pool has sessions.
const CLIENTS: usize = 15;
const TRANSACTIONS_PER_DRIVER: usize = 5;

/// Fails if the pooler moves the client between sessions, because sqlx prepares a named statement only once.
async fn reuse_prepared_statement(url: String) -> Result<(), sqlx::Error> {
    use sqlx::Connection;
    let mut client = sqlx::PgConnection::connect(&url).await?;
    for _ in 0..5 {
        let mut tx = client.begin().await?;
        sqlx::query("SELECT $1::int").bind(1).execute(&mut *tx).await?;
        tx.commit().await?;
    }
    Ok(())
}

/// Publishes with tokio-postgres and with sqlx, each over one connection. Returns the events' ids.
async fn publish_with_each_driver(url: String, n: usize) -> Vec<String> {
    use sqlx::Connection;
    let (mut client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let mut sqlx_client = sqlx::PgConnection::connect(&url).await.unwrap();

    let mut ids = Vec::new();
    for _ in 0..TRANSACTIONS_PER_DRIVER {
        let event = || postbox::Event::new("order", n.to_string(), "order.moved").json_text("1");
        let tx = client.transaction().await.unwrap();
        ids.push(postbox::publish(&tx, &event()).await.unwrap().to_string());
        tx.commit().await.unwrap();

        let mut tx = sqlx_client.begin().await.unwrap();
        // Behind such a pooler, the application must not cache its own prepared statements either.
        sqlx::query("SELECT $1::int").bind(1).persistent(false).execute(&mut *tx).await.unwrap();
        ids.push(postbox::publish(&mut tx, &event()).await.unwrap().to_string());
        tx.commit().await.unwrap();
    }
    ids
}

/// A timeout that postbox set for a whole session would stay on the server's connection, and apply to the next client.
#[test]
fn a_busy_transaction_pool_never_gets_our_settings_full_tier() {
    const LEAKED: &str = "SELECT current_setting('lock_timeout') <> '0' OR current_setting('statement_timeout') <> '0', \
                          pg_sleep(random() / 1000)";

    let site = Site::migrated(Server::Postgres);
    let pooler = pooler("transaction");
    let folder = Folder::new().env("DATABASE_URL", &pooler.url(&site.database));

    std::thread::scope(|scope| {
        let commands = scope.spawn(|| {
            for _ in 0..20 {
                folder.leading_relay().stop();
                folder.ok(&["events", "list", "--state", "dead"]);
                folder.ok(&["check"]);
            }
        });

        let application = || loop {
            let is_last_round = commands.is_finished();
            assert_eq!(pooler.execute(&site.database, LEAKED).unwrap()[0][0].as_deref(), Some("f"));
            if is_last_round {
                break;
            }
        };
        std::thread::scope(|clients| {
            for _ in 0..4 {
                clients.spawn(application);
            }
        });
    });
}
