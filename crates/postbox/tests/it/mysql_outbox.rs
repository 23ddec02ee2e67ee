//! The outbox on MariaDB or MySQL, written through sqlx and through plain SQL.

use postbox::mysql::{Outbox, TEXT_CHARS_MAX};
use postbox::{Event, EventError, PublishError};
use postbox_testkit::services::MariaDb;
use sqlx::mysql::{MySqlConnectOptions, MySqlPool};
use sqlx::{MySql, Transaction};
use std::time::{Duration, Instant, SystemTime};

/// A database with an outbox, and a pool whose user has only the documented privileges.
struct Shop {
    database: String,
    outbox: Outbox,
    pool: MySqlPool,
}

impl Shop {
    async fn new() -> Shop {
        let server = MariaDb::shared();
        let database = server.create_database();
        let user = format!("{database}@'127.0.0.1'");
        let grants = format!(
            "CREATE USER {user};
             GRANT INSERT ON {database}.outbox TO {user};
             GRANT SELECT, INSERT, UPDATE ON {database}.outbox_sequence TO {user};"
        );
        server.run("root", &(outbox_script(&database, 3) + &grants)).unwrap();

        let options = MySqlConnectOptions::new().host("127.0.0.1").port(server.port()).username(&database);
        Shop { outbox: Outbox::new(&database), pool: MySqlPool::connect_with(options).await.unwrap(), database }
    }

    /// Begins a transaction with the session settings that are most likely to damage a value.
    async fn begin(&self) -> Transaction<'static, MySql> {
        let mut tx = self.pool.begin().await.unwrap();
        sqlx::raw_sql("SET sql_mode = '', time_zone = '+05:30', NAMES latin1").execute(&mut *tx).await.unwrap();
        tx
    }

    async fn commit(&self, events: &[Event]) {
        let mut tx = self.begin().await;
        for event in events {
            assert_eq!(self.outbox.publish(&mut tx, event).await.unwrap(), event.id());
        }
        tx.commit().await.unwrap();
    }

    fn run(&self, sql: &str) -> Result<String, String> {
        let script = format!("USE {}; SET NAMES utf8mb4, sql_mode = '', time_zone = '+05:30'; {sql}", self.database);
        MariaDb::shared().run("root", &script).map_err(|error| error.to_string())
    }

    /// Returns one line per event, with `|` between the values. NULL values are left out, together with their separator.
    fn select(&self, columns: &str) -> String {
        self.run(&format!("SELECT concat_ws('|', {columns}) FROM outbox ORDER BY id")).unwrap()
    }
}

fn outbox_script(database: &str, version: usize) -> String {
    postbox::schema::MYSQL[2].steps[..version].iter().map(|step| step.mysql(database)).collect()
}

fn event() -> Event {
    Event::new("order", "42", "order.placed")
}

fn hex(text: &str) -> String {
    text.bytes().map(|byte| format!("{byte:02X}")).collect()
}

#[tokio::test]
async fn an_event_exists_only_if_its_transaction_commits() {
    let shop = Shop::new().await;
    let mut tx = shop.begin().await;
    shop.outbox.publish(&mut tx, &event()).await.unwrap();
    tx.rollback().await.unwrap();

    let mut tx = shop.begin().await;
    let kept = shop.outbox.publish(&mut tx, &event()).await.unwrap();
    let mut savepoint = sqlx::Acquire::begin(&mut tx).await.unwrap();
    shop.outbox.publish(&mut savepoint, &event()).await.unwrap();
    savepoint.rollback().await.unwrap();
    assert_eq!(shop.select("event_id"), "");

    tx.commit().await.unwrap();
    assert_eq!(shop.select("event_id"), kept.to_string());
}

#[tokio::test]
async fn all_fields_are_written() {
    let shop = Shop::new().await;
    let full = event().binary([0, 255]).content_type("application/avro").header("tenant", "é").destination("orders");
    let full = full.aggregate_seq(7).schema_version(2);

    shop.commit(&[full, event().json_text(" {} "), event().binary([]), event()]).await;

    let rows = shop.select(
        "aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, payload, hex(payload_binary),
         content_type, headers, destination, available_at, published_at, attempts",
    );
    let expected = [
        r#"order|42|7|order.placed|2|00FF|application/avro|{"tenant":"é"}|orders|0"#,
        "order|42|order.placed|1| {} |application/json|{}|0",
        "order|42|order.placed|1||application/octet-stream|{}|0",
        "order|42|order.placed|1|application/json|{}|0",
    ];
    assert_eq!(rows, expected.join("\n"));
}

#[tokio::test]
async fn payloads_and_names_are_stored_byte_for_byte() {
    let shop = Shop::new().await;
    let name = "🦀".repeat(TEXT_CHARS_MAX);
    // These payloads are valid JSON that a database's JSON type may refuse or rewrite: deep nesting, a huge number, a lone
    // surrogate and NUL, white space and repeated keys. The crab takes four bytes, and does not exist in latin1.
    let deep = "[".repeat(500) + &"]".repeat(500);
    let payloads = [&deep, "1e400", r#""\ud800\u0000""#, r#" {"b":1,"a":2,"b":3} "#, "\"🦀\""];

    shop.commit(&payloads.map(|payload| Event::new(&name, &name, &name).json_text(payload).ordered())).await;

    assert_eq!(shop.select("hex(payload)"), payloads.map(hex).join("\n"));
    assert!(shop.select("aggregate_type, aggregate_id, event_type").lines().all(|row| row == [&*name; 3].join("|")));
}

#[tokio::test]
async fn delays_are_in_utc_and_never_overflow() {
    let shop = Shop::new().await;
    let at = SystemTime::UNIX_EPOCH + Duration::from_micros(4_102_444_800_000_001);
    let minute = Duration::from_secs(60);
    // This is the longest delay that an event accepts. It ends after the year 9999, so the library caps the time. MySQL
    // would otherwise store NULL, which means no delay.
    let longest_delay = Duration::from_secs(8_000 * 365 * 86_400);

    shop.commit(&[event().available_after(minute), event().available_at(at), event().available_after(longest_delay)])
        .await;

    let times = shop.select("if(id = 1, timestampdiff(MICROSECOND, created_at, available_at), available_at)");
    assert_eq!(times, "60000000\n2100-01-01 00:00:00.000001\n9999-12-31 00:00:00.000000");
}

#[tokio::test]
async fn errors_are_typed_and_have_hints() {
    let shop = Shop::new().await;
    let mut tx = shop.begin().await;

    let long = "x".repeat(TEXT_CHARS_MAX + 1);
    for event in [Event::new("order", &long, "placed"), event().destination(&long), event().content_type(&long)] {
        let error = shop.outbox.publish(&mut tx, &event).await.unwrap_err();
        assert!(matches!(error, PublishError::Event(EventError::TextTooLong { chars: 1001, .. })), "{error}");
    }

    let error = shop.outbox.publish(&mut tx, &event().json_text("{")).await.unwrap_err();
    assert!(matches!(error, PublishError::Event(EventError::Json(_))), "{error}");
    let error = shop.outbox.clone().payload_bytes_max(1).publish(&mut tx, &event().binary([1, 2])).await.unwrap_err();
    assert!(matches!(error, PublishError::Event(EventError::PayloadTooLarge { .. })), "{error}");

    // SQLSTATE 23000 reports the repeated event id. The error must not quote the payload.
    let twice = event().json_text("\"secret\"");
    shop.outbox.publish(&mut tx, &twice).await.unwrap();
    let error = shop.outbox.publish(&mut tx, &twice).await.unwrap_err();
    assert!(error.sqlstate() == Some("23000") && !error.to_string().contains("secret"), "{error}");

    let error = Outbox::new("no`such").publish(&mut tx, &event()).await.unwrap_err();
    assert!(error.to_string().contains("hint: run `postbox migrate`"), "{error}");
}

#[tokio::test]
async fn sequence_numbers_increase_and_follow_commit_order() {
    let shop = Shop::new().await;
    shop.commit(&[event().aggregate_seq(0), event().aggregate_seq(2)]).await;

    let mut tx = shop.begin().await;
    // A number must exceed the aggregate's highest one, so even the unused 1 is refused, with the SQLSTATE of a duplicate.
    for seq in [1, 2] {
        let error = shop.outbox.publish(&mut tx, &event().aggregate_seq(seq)).await.unwrap_err();
        assert_eq!(error.sqlstate(), Some("23000"), "{error}");
    }

    // Each is a new aggregate, although a lax collation or plain concatenation would confuse it with `order` and `42`.
    for (aggregate_type, aggregate_id) in [("Order", "42"), ("order", "42 "), ("order4", "2")] {
        assert_eq!(shop.outbox.next_seq(&mut tx, aggregate_type, aggregate_id).await.unwrap(), 1);
    }
    tx.rollback().await.unwrap();

    let shop = std::sync::Arc::new(shop);
    let mut writers = tokio::task::JoinSet::new();
    for shop in std::iter::repeat_n(shop.clone(), 6) {
        writers.spawn(async move {
            let mut tx = shop.begin().await;
            let seq = shop.outbox.next_seq(&mut tx, "order", "42").await.unwrap();
            shop.outbox.publish(&mut tx, &event().aggregate_seq(seq)).await.unwrap();
            tx.commit().await.unwrap();
        });
    }
    writers.join_all().await;

    assert_eq!(shop.select("aggregate_seq").replace('\n', " "), "0 2 3 4 5 6 7 8");
}

#[tokio::test]
async fn an_event_waits_for_the_aggregates_other_writer() {
    let shop = Shop::new().await;
    let ordered = |event_type| Event::new("order", "42", event_type);
    let mut tx = shop.begin().await;
    shop.outbox.publish(&mut tx, &ordered("first")).await.unwrap();
    shop.commit(&[Event::new("order", "43", "unrelated"), ordered("unordered").unordered()]).await;

    let first_writer = async {
        // The second writer blocks on the aggregate's row in `outbox_sequence`, which `tx` has locked.
        let waiting = format!(
            "SELECT count(*)
             FROM information_schema.processlist
             WHERE user = '{}' AND info LIKE 'INSERT%sequence%'",
            shop.database
        );
        let deadline = Instant::now() + Duration::from_secs(30);
        while shop.run(&waiting).unwrap() != "1" {
            assert!(Instant::now() < deadline, "the second writer did not wait");
            postbox_testkit::poll_pause().await;
        }

        shop.outbox.publish(&mut tx, &ordered("second")).await.unwrap();
        tx.commit().await.unwrap();
    };
    let third = [ordered("third")];
    tokio::join!(first_writer, shop.commit(&third));

    assert_eq!(shop.select("event_type"), "first\nunrelated\nunordered\nsecond\nthird");
}

#[tokio::test]
async fn a_writer_with_only_the_insert_privilege_is_told_its_grant() {
    let shop = Shop::new().await;
    let user = format!("{}@'127.0.0.1'", shop.database);
    shop.run(&format!("REVOKE ALL ON outbox_sequence FROM {user}")).unwrap();

    let message = shop.outbox.publish(&mut shop.begin().await, &event()).await.unwrap_err().to_string();
    assert!(message.contains("outbox_sequence TO this user"), "{message}");

    let grant = message.rsplit(" and GRANT ").next().unwrap().split(" TO ").next().unwrap();
    shop.run(&format!("GRANT {grant} TO {user}")).unwrap();
    shop.commit(&[event()]).await;
}

/// The default database is server-wide, so this test has a server of its own.
#[tokio::test]
async fn only_the_owner_publishes_to_the_default_outbox() {
    let server = MariaDb::start().unwrap();
    let run = |sql: &str| server.run("root", sql).unwrap();
    let publish = async |outbox: Outbox, database: &str| {
        let mut tx = MySqlPool::connect(&server.url(database)).await.unwrap().begin().await.unwrap();
        outbox.publish(&mut tx, &Event::new("order", "42", database)).await?;
        tx.commit().await.unwrap();
        Ok::<_, PublishError>(())
    };

    // Version 2 has no procedures.
    run(&format!("CREATE DATABASE shop; CREATE DATABASE staging; {}", outbox_script("postbox", 2)));
    publish(Outbox::default(), "shop").await.unwrap();

    run(&postbox::schema::MYSQL[2].steps[2].mysql("postbox"));
    run("CREATE TABLE postbox.ownership SELECT CAST('outbox' AS BINARY) AS subject, CAST('shop' AS BINARY) AS owner");
    let refusal = publish(Outbox::default(), "staging").await.unwrap_err().to_string();
    assert!(refusal.contains("belongs to database shop"), "{refusal}");

    publish(Outbox::default(), "shop").await.unwrap();
    publish(Outbox::new("postbox"), "staging").await.unwrap();
    assert_eq!(run("SELECT group_concat(event_type ORDER BY id) FROM postbox.outbox"), "shop,shop,staging");
}

#[tokio::test]
async fn a_plain_insert_is_checked_even_in_a_lax_sql_mode() {
    let shop = Shop::new().await;
    let names = "aggregate_type = 'order', aggregate_id = '42', event_type = 'placed'";

    // A lax mode fills in missing values and truncates long ones, so constraints must refuse them. Each case has the
    // start of its constraint's name.
    for (assignments, constraint) in [
        ("aggregate_id = '42', event_type = 'placed'".to_owned(), "aggregate_type_has"),
        (names.replace("'placed'", "''"), "event_type_has"),
        (names.replace("'42'", "repeat('x', 5000)"), "aggregate_id_has"),
        (format!("{names}, destination = ''"), "destination_has"),
        (format!("{names}, content_type = repeat('x', 5000)"), "content_type_has"),
        (format!("{names}, event_id = '7'"), "event_id_is"),
        (format!("{names}, schema_version = -1"), "schema_version_is"),
        (format!("{names}, payload = '1', payload_binary = '1'"), "has_at_most_one_payload"),
        (format!("{names}, headers = '[]'"), "headers_are"),
        (format!("{names}, headers = 'x'"), "headers_are"),
    ] {
        let error = shop.run(&format!("INSERT INTO outbox SET {assignments}")).unwrap_err();
        assert!(error.contains(&format!("outbox_{constraint}")), "{error}");
    }

    // An empty aggregate id is valid. Each row gets its own event id, `a` differs from `A`, and `created_at` is in UTC
    // despite the session's time zone.
    shop.run("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '', 'e'), ('A', '', 'e')")
        .unwrap();
    let summary = "SELECT count(DISTINCT event_id), count(DISTINCT aggregate_type),
        max(abs(timestampdiff(HOUR, created_at, utc_timestamp()))) FROM outbox";
    assert_eq!(shop.run(summary).unwrap(), "2\t2\t0");
}

#[tokio::test]
async fn the_guides_example_runs_and_the_reference_lists_the_columns() {
    let shop = Shop::new().await;
    let guide = postbox_testkit::page("docs/libraries/mysql.md").split("## Publish from SQL").nth(1).unwrap();
    let examples = String::from_iter(guide.split("```sql\n").skip(1).take(2).flat_map(|text| text.split("```").next()));
    shop.run(&format!("CREATE TABLE orders (id int, total int); {}", examples.replace("postbox.", ""))).unwrap();
    assert_eq!(shop.select("event_type"), "order.placed\norder.reminded");

    let page = postbox_testkit::page("docs/reference/tables.md");
    let section = page.split("\n## ").find(|text| text.starts_with("Outbox on MySQL")).unwrap();
    let mut documented: Vec<_> = section.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
    let columns = shop.run("SHOW COLUMNS FROM outbox").unwrap();
    let mut actual: Vec<_> = columns.lines().filter_map(|row| row.split('\t').next()).collect();
    documented.sort_unstable();
    actual.sort_unstable();
    assert_eq!(documented, actual);
}
