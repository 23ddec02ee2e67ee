//! Through a real PgBouncer. In session mode everything works. In transaction mode commands work, and the relay refuses.

use crate::harness::{Folder, until};
use crate::postgres::{execute, fresh, migrated, refused};
use crate::tables::{check, messages};
use postbox_testkit::services::{PgBouncer, PgVersion, Postgres};

fn pooler(mode: &str) -> PgBouncer {
    PgBouncer::start(Postgres::shared(PgVersion::installed()).port(), mode).unwrap()
}

#[test]
fn case_d4_a_pooler_in_transaction_mode_is_refused_with_the_remedy() {
    let (direct, database) = migrated();
    let pooler = pooler("transaction");
    let words = ["pool_mode = transaction", "session mode", "directly to the server", "POSTBOX__SOURCE__URL"];
    let listen_url = Postgres::shared(PgVersion::installed()).url(&database);
    let through = Folder::new().env("DATABASE_URL", &pooler.url(&database));
    let through = through.env("POSTBOX__SOURCE__LISTEN_URL", &listen_url);
    for _ in 0..3 {
        let check = through.run(&["check"]); // the pool has sessions of the one before
        assert!(check.code == Some(3) && words.iter().all(|word| check.stdout.contains(word)), "{check:?}");
        refused(&through, &words);
        let taken = execute(&database, "SELECT count(*) FROM postbox.lease WHERE until IS NOT NULL");
        assert_eq!(taken[0][0].as_deref(), Some("0"), "who cannot begin keeps no other from it");
        for command in [&["repair", "--yes"][..], &["reshard", "main", "2"]] {
            through.run(command).failed_with(1, &words);
        }
    }
    // The pool's sessions serve others next: nothing of ours is set in any.
    let ours = "SELECT count(*) FROM pg_settings WHERE source = 'session' AND name IN ('synchronous_commit', 'statement_timeout', \
                'lock_timeout', 'jit', 'plan_cache_mode', 'enable_seqscan', 'default_transaction_isolation')";
    let sessions =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'";
    assert_ne!(pooler.execute(&database, sessions).unwrap()[0][0].as_deref(), Some("0"));
    for _ in 0..5 {
        assert_eq!(pooler.execute(&database, ours).unwrap()[0][0].as_deref(), Some("0"));
    }
    // Nothing is sent, nothing is lost.
    let id = direct.ok(&["publish", "order", "1", "order.placed", "{}"]).stdout;
    let relay = direct.leading_relay();
    relay.stdout.wait_for(id.trim());
    relay.stop();
}

/// Runs the commands through the pooler while a relay connects directly. `insert` writes an event that no route matches.
fn commands_work_through_the_pooler(table: &str, source: &str, insert: &str) {
    let ((direct, database), pooler) = (fresh(), pooler("transaction"));
    execute(&database, table);
    let config = |event_type: &str| {
        format!("{source}\n[stream.main]\nsink = 'stdout'\nroutes = [{{ event_type = '{event_type}', topic = 't' }}]")
    };
    let through = Folder::with_config(&config("*")).env("DATABASE_URL", &pooler.url(&database));
    through.ok(&["migrate"]);
    through.ok(&["migrate", "inbox"]);
    check(&through, 3, &["pool_mode = transaction", "POSTBOX__SOURCE__URL", "privileges", "1 problem"]);

    std::fs::write(direct.file("postbox.toml"), config("other")).unwrap();
    (0..2).for_each(|_| drop(execute(&database, insert)));
    let relay = direct.leading_relay();
    until("both events are dead", || through.json(&["status", "--json"])[0]["dead"] == 2);
    relay.stop();
    let dead = through.json(&["events", "list", "--state", "dead", "--since", "1 hour", "--json"]);
    let [discarded, retried] = [0, 1].map(|n| dead[n]["event_id"].as_str().unwrap());
    assert!(through.ok(&["events", "show", retried]).stdout.contains("order.placed"));
    through.ok(&["events", "discard", discarded, "--why", "a test", "--yes"]);
    through.ok(&["events", "retry", retried, "--yes"]);

    std::fs::write(direct.file("postbox.toml"), config("*")).unwrap();
    let relay = direct.leading_relay();
    until("the event is published", || through.json(&["trace", retried, "--json"])[0]["state"] == "published");
    through.ok(&["events", "replay", retried, "--yes"]);
    assert!(messages(&relay, 2).iter().all(|message| message["id"] == retried));
    relay.stop();

    // Each open transaction occupies another of the pool's sessions.
    let leftovers = "SELECT (SELECT count(*) FROM pg_prepared_statements) + count(*), pg_sleep(0.5) FROM pg_settings \
                     WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding')";
    let is_clean = || assert_eq!(pooler.execute(&database, leftovers).unwrap()[0][0].as_deref(), Some("0"));
    std::thread::scope(|clients| (0..10).for_each(|_| drop(clients.spawn(is_clean))));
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
    let (_, database) = migrated();
    let pooler = PgBouncer::start_with_password(Postgres::shared(PgVersion::installed()).port(), "secret").unwrap();
    let folder = Folder::with_config("source.password_file = 'password'").env("DATABASE_URL", &pooler.url(&database));
    std::fs::write(folder.file("password"), "wrong").unwrap();
    refused(&folder, &["authentication failed", "check the user, the password"]);
    refused(&Folder::new().env("DATABASE_URL", &pooler.url(&database)), &["requires a password"]);
    std::fs::write(folder.file("password"), "\u{feff}secret\r\n").unwrap();
    folder.leading_relay().stop();
}

const WRITERS_NOTIFY: &str = "SELECT last_value < extract(epoch FROM clock_timestamp()) * 1000 FROM postbox.wake";

#[test]
fn case_d4_through_a_pooler_in_session_mode_the_relay_works_and_is_woken() {
    let (direct, database) = migrated();
    execute(&database, &format!("ALTER DATABASE {database} SET postbox.wake = on"));
    let pooler = pooler("session");
    let folder = Folder::new().env("DATABASE_URL", &pooler.url(&database));
    let folder = folder.env("POSTBOX__SOURCE__LISTEN_URL", &Postgres::shared(PgVersion::installed()).url(&database));
    let one = |sql: &str| execute(&database, sql)[0][0].clone().unwrap();
    folder.ok(&["check"]);
    let relay = folder.leading_relay();
    for _ in 0..3 {
        until("it sleeps", || one(WRITERS_NOTIFY) == "t");
        let id = direct.ok(&["publish", "order", "1", "order.placed", "{}"]).stdout;
        relay.stdout.wait_for(id.trim());
    }
    let listening = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'";
    until("it listens", || one(listening) == "1");
    folder.ok(&["status"]);
    relay.stop();
}

/// An application's connections may well lead through a pool in transaction mode: every way of writing an event works there,
/// over more clients than the pool has sessions, and wakes the relay beside them.
#[test]
fn case_d4_writers_through_a_pooler_in_transaction_mode_write_and_wake() {
    let (folder, database) = migrated();
    execute(&database, &format!("ALTER DATABASE {database} SET postbox.wake = on"));
    let (pooler, relay) = (pooler("transaction"), folder.leading_relay());
    let asleep = || until("it sleeps", || execute(&database, WRITERS_NOTIFY)[0][0].as_deref() == Some("t"));
    let came = |id: &str| relay.stdout.wait_for(id);
    asleep();
    came(
        pooler.execute(&database, "SELECT postbox.publish('order', '1', 'order.placed', '1')").unwrap()[0][0]
            .as_ref()
            .unwrap(),
    );
    asleep();
    let insert = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'order.paid') RETURNING event_id";
    came(pooler.execute(&database, insert).unwrap()[0][0].as_ref().unwrap());
    asleep();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let ids = runtime.block_on(async {
        let url = || pooler.url(&database);
        let writers: Vec<_> = (0..CLIENTS).map(|n| tokio::spawn(by_each_driver(url(), n))).collect();
        let mut ids = Vec::new();
        for writer in writers {
            ids.extend(writer.await.unwrap());
        }
        let keepers: Vec<_> = (0..CLIENTS).map(|_| tokio::spawn(keeps_a_statement(url()))).collect();
        let mut refused = 0;
        for keeper in keepers {
            refused += usize::from(keeper.await.unwrap().is_err());
        }
        assert!(refused > 0, "what a driver keeps is lost there, or this test shows nothing");
        ids
    });
    assert_eq!(ids.len(), CLIENTS * 10);
    ids.iter().for_each(|id| drop(came(id)));
    relay.stop();
}

/// More than the pool has sessions.
const CLIENTS: usize = 15;

async fn keeps_a_statement(url: String) -> Result<(), sqlx::Error> {
    use sqlx::Connection;
    let mut client = sqlx::PgConnection::connect(&url).await?;
    for _ in 0..5 {
        let mut tx = client.begin().await?;
        sqlx::query("SELECT $1::int").bind(1).execute(&mut *tx).await?;
        tx.commit().await?;
    }
    Ok(())
}

/// Five transactions of each driver, each over one connection.
async fn by_each_driver(url: String, n: usize) -> Vec<String> {
    use sqlx::Connection;
    let (mut client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let mut other = sqlx::PgConnection::connect(&url).await.unwrap();
    let mut ids = Vec::new();
    for _ in 0..5 {
        let event = || postbox::Event::new("order", n.to_string(), "order.moved").json_text("1");
        let tx = client.transaction().await.unwrap();
        ids.push(postbox::publish(&tx, &event()).await.unwrap().to_string());
        tx.commit().await.unwrap();
        let mut tx = other.begin().await.unwrap();
        // An application's own statements must not be kept either, behind such a pool.
        sqlx::query("SELECT $1::int").bind(1).persistent(false).execute(&mut *tx).await.unwrap();
        ids.push(postbox::publish(&mut tx, &event()).await.unwrap().to_string());
        tx.commit().await.unwrap();
    }
    ids
}

#[test]
fn a_busy_transaction_pool_never_gets_our_settings_full_tier() {
    const LEAKED: &str = "SELECT current_setting('lock_timeout') <> '0' OR current_setting('statement_timeout') <> '0', \
                          pg_sleep(random() / 1000)";
    let ((_, database), pooler) = (migrated(), pooler("transaction"));
    let folder = Folder::new().env("DATABASE_URL", &pooler.url(&database));
    std::thread::scope(|scope| {
        let commands = scope.spawn(|| {
            for _ in 0..20 {
                refused(&folder, &["pool_mode = transaction"]);
                folder.ok(&["events", "list", "--state", "dead"]);
                assert_eq!(folder.run(&["check"]).code, Some(3));
            }
        });
        let application = || loop {
            let last = commands.is_finished();
            assert_eq!(pooler.execute(&database, LEAKED).unwrap()[0][0].as_deref(), Some("f"));
            if last {
                break;
            }
        };
        std::thread::scope(|clients| (0..4).for_each(|_| drop(clients.spawn(application))));
    });
}
