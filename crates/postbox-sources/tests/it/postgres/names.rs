//! The source with unusual schema names, columns, encodings and database settings, and with several streams or shards.

use super::{Db, LIMIT, SECOND, WEEK, acquire, client, in_time, on_installed_and_18, published, relayed_until};
use postbox_engine::{HeldChange, HeldQuery, HeldState, Log};
use postbox_sources::postgres::{PostgresLog, admin, migrate, rebase};
use postbox_testkit::services::{PgVersion, Postgres};
use tokio_postgres::error::SqlState;

on_installed_and_18! {
    a_hostile_schema_name_beside_another_outbox
    a_column_can_be_added_while_the_relay_runs
    another_encoding_and_odd_settings
    invalid_utf8_affects_only_its_row
    untranslatable_text_is_refused_or_escaped
    streams_are_independent
    shards_share_the_keys
}

async fn a_hostile_schema_name_beside_another_outbox(version: PgVersion) {
    const SCHEMA: &str = r#"My-App"x 'y\"#;
    let db = Db::on(Postgres::shared(version), "postbox").await;
    let mut other = client(&db.url).await;
    migrate::migrate(&mut other, SCHEMA, SECOND).await.unwrap();
    db.sql(
        "DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET search_path = ''''', current_database());
         EXECUTE format('ALTER DATABASE %I SET postbox.wake = on', current_database());
         END $$",
    )
    .await;

    db.insert(5, 5).await;
    let sql = format!(
        "INSERT INTO {}.outbox (aggregate_type, aggregate_id, event_type)
         SELECT 'it''s', g::text, 't'
         FROM generate_series(1, 1500) g",
        postbox::schema::quote(SCHEMA)
    );
    client(&db.url).await.batch_execute(&sql).await.unwrap();

    let mut options = db.options();
    options.schema = SCHEMA.into();
    options.retention = SECOND;
    let log = PostgresLog::new(options);
    acquire(&log).await;

    let mut seen = 0;
    while seen < 1500 {
        let page = in_time("a page", log.read(LIMIT)).await.unwrap();
        seen += page.events.len();
        assert!(page.events.iter().all(|e| e.aggregate_type() == "it's"), "the other outbox's events are not ours");
        let held = page.events.iter().take(1).map(|event| HeldChange {
            attempts: 1,
            error: Some("it's".into()),
            ..HeldChange::new(event.clone(), HeldState::Retry)
        });
        let mut changes = published(&page);
        changes.held = held.collect();
        log.record(&changes).await.unwrap();
    }

    assert!(!log.load(&[]).await.unwrap().keys.is_empty());
    let due = log.held(&HeldQuery { limit: LIMIT, open: vec![1], skip: vec![] }).await.unwrap();
    assert!(!due.events.is_empty());

    let wake = format!("{}.wake", postbox::schema::quote(SCHEMA));
    other.execute("SELECT setval($1::text::regclass, $2)", &[&wake, &i64::MAX]).await.unwrap();
    let asleep = format!("SELECT last_value FROM {wake}");
    relayed_until("the log sleeps", &log, async || db.one::<i64>(&asleep).await == 1).await;

    let status = admin::status(&db.url, SCHEMA).await.unwrap();
    assert_eq!((status[0].stream.as_str(), status[0].pending), ("main", 0));
    assert!(status[0].retry > 0);
    let findings = admin::check(&db.url.as_str().into(), None, SCHEMA, SECOND).await;
    assert!(findings.iter().all(|f| f.is_ok()), "{findings:?}");

    // The cursor now appears to come from another cluster.
    log.release().await.unwrap();
    db.sql(&format!("UPDATE {}.cursor SET system_id = 1", postbox::schema::quote(SCHEMA))).await;
    assert!(rebase::rebase(&db.url, SCHEMA, SECOND).await.unwrap().is_some());
}

async fn a_column_can_be_added_while_the_relay_runs(version: PgVersion) {
    let db = Db::new(version).await;
    let log = db.log();
    acquire(&log).await;
    db.insert(10, 3).await;
    super::drain(&log, 10).await; // its statements are prepared

    db.sql("ALTER TABLE postbox.outbox ADD COLUMN tenant text NOT NULL DEFAULT 'mine'").await;
    db.insert(1_500, 3).await; // covers both ways of reading: a poll, and a large window
    super::drain(&log, 1_500).await;
    db.insert(1, 1).await;
    super::drain(&log, 1).await;
    log.release().await.unwrap();
}

async fn another_encoding_and_odd_settings(version: PgVersion) {
    let server = Postgres::shared(version);
    let url = server.create_database_with("TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'");
    let mut first = client(&url).await;
    migrate::migrate(&mut first, "postbox", WEEK).await.unwrap();
    first
        .batch_execute(
            "DO $$ DECLARE d text := current_database();
             BEGIN EXECUTE format('ALTER DATABASE %I SET bytea_output = escape', d);
             EXECUTE format('ALTER DATABASE %I SET DateStyle = ''SQL, DMY''', d);
             EXECUTE format('ALTER DATABASE %I SET IntervalStyle = iso_8601', d);
             EXECUTE format('ALTER DATABASE %I SET TimeZone = ''Asia/Kathmandu''', d);
             EXECUTE format('ALTER DATABASE %I SET extra_float_digits = -10', d);
             EXECUTE format('ALTER DATABASE %I SET default_transaction_isolation = serializable', d);
             END $$",
        )
        .await
        .unwrap();

    let db = Db { client: client(&url).await, url };
    db.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, created_at, available_at)
         VALUES ('caf\u{e9}', '\u{df}', 't', '{\"n\": \"\u{e9}\"}', '2020-01-02 03:04:05.000006+00',
           '2100-01-01 00:00:00+00')",
    )
    .await;

    let log = db.log();
    acquire(&log).await;
    let page = in_time("a page", log.read(LIMIT)).await.unwrap();
    let event = &page.events[0];
    assert_eq!((event.aggregate_type(), event.aggregate_id()), ("caf\u{e9}", "\u{df}"));
    assert_eq!(event.payload(), Some("{\"n\": \"\u{e9}\"}".as_bytes()));
    assert_eq!(event.created_at(), 1_577_934_245_000_006);
    assert_eq!(page.delays, [(0, 4_102_444_800_000_000)]);

    log.record(&published(&page)).await.unwrap();
    let id = uuid::Uuid::from_bytes(event.event_id()).to_string();
    let trace = admin::trace(&db.url, "postbox", &id).await.unwrap();
    assert_eq!((trace[0].state.as_str(), trace[0].written_at.as_str()), ("published", "2020-01-02T03:04:05.000006Z"));
}

/// A database with the encoding SQL_ASCII accepts any bytes, and does not convert them.
async fn invalid_utf8_affects_only_its_row(version: PgVersion) {
    let url = Postgres::shared(version).create_database_with("TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'");
    migrate::migrate(&mut client(&url).await, "postbox", WEEK).await.unwrap();
    let db = Db { client: client(&url).await, url };
    db.sql(
        r#"INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, headers, destination, payload)
           SELECT 'order', convert_from(id, 'SQL_ASCII'), 't', convert_from(headers, 'SQL_ASCII')::jsonb,
             convert_from(destination, 'SQL_ASCII'),
             convert_from(payload, 'SQL_ASCII')::json
           FROM (VALUES (bytea 'caf\303\251', bytea '{}', bytea 'there', bytea '1'), ('caf\351', '{}', NULL, '2'),
             ('3', '{"a": "\351"}', NULL, '3'),
             ('4', '{}', '\351', '4'), ('5', '{}', NULL, '"\351"')) v (id, headers, destination, payload)"#,
    )
    .await;

    let log = db.log();
    acquire(&log).await;
    let page = in_time("a page", log.read(LIMIT)).await.unwrap();
    let utf8_error = |column: &str, id: i64| Some(format!("the column {column} of event {id} is not valid UTF-8"));
    let unreadable: Vec<_> = page.events.iter().map(|e| e.unreadable().map(str::to_owned)).collect();
    assert_eq!(
        unreadable,
        [None, utf8_error("aggregate_id", 2), utf8_error("headers", 3), utf8_error("destination", 4), None]
    );
    assert_eq!((page.events[0].aggregate_id(), page.events[0].destination()), ("caf\u{e9}", Some("there")));
    assert_eq!(page.events[4].payload(), Some(&b"\"\xe9\""[..]), "a payload is bytes");

    // An unreadable event can be held, and has the same error when it is read again.
    let mut changes = published(&page);
    let error = Some("caf\u{e9}".into());
    changes.held.push(HeldChange { attempts: 1, error, ..HeldChange::new(page.events[1].clone(), HeldState::Retry) });
    log.record(&changes).await.unwrap();
    let due = log.held(&HeldQuery { limit: LIMIT, open: vec![], skip: vec![] }).await.unwrap();
    assert_eq!(due.events[0].event.unreadable(), utf8_error("aggregate_id", 2).as_deref());
}

/// WIN1252 accepts the byte 0x81, which has no UTF-8 equivalent, so the server could not send any page that contains it.
/// In the other direction, an error message may contain a character that the database cannot store.
async fn untranslatable_text_is_refused_or_escaped(version: PgVersion) {
    let url = Postgres::shared(version).create_database_with("TEMPLATE template0 ENCODING 'WIN1252' LOCALE 'C'");
    migrate::migrate(&mut client(&url).await, "postbox", WEEK).await.unwrap();
    let db = Db { client: client(&url).await, url };

    let columns = ["aggregate_type", "aggregate_id", "event_type", "content_type", "destination", "headers", "payload"];
    let write = |column: &str, byte: &str| {
        let values = columns.map(|c| {
            let text = format!("convert_from('\\x{}', 'WIN1252')", if c == column { byte } else { "80" });
            match c {
                "headers" => format!("json_build_object('a', {text})::jsonb"),
                "payload" => format!("to_json({text})"),
                _ => text,
            }
        });
        format!("INSERT INTO postbox.outbox ({}) VALUES ({})", columns.join(", "), values.join(", "))
    };

    for column in columns {
        db.sql(&write(column, "80")).await; // the euro sign
        let bad = db.client.batch_execute(&write(column, "81")).await;
        assert_eq!(bad.unwrap_err().code(), Some(&SqlState::UNTRANSLATABLE_CHARACTER), "{column}");
    }

    let publish = "SELECT postbox.publish('order', convert_from('\\x81', 'WIN1252'), 't')";
    let bad = db.client.batch_execute(publish).await.unwrap_err();
    assert!(bad.as_db_error().unwrap().message().contains("0x81"), "{bad:?}");

    let log = db.log();
    acquire(&log).await;
    let page = in_time("a page", log.read(LIMIT)).await.unwrap();
    assert_eq!(page.events.len(), columns.len());
    assert!(page.events.iter().all(|e| e.aggregate_id() == "\u{20ac}" && e.unreadable().is_none()));

    let mut changes = published(&page);
    let error = Some("\u{20ac} is no \u{2192}".into());
    changes.held.push(HeldChange { attempts: 1, error, ..HeldChange::new(page.events[0].clone(), HeldState::Dead) });
    log.record(&changes).await.unwrap();
    let error: String = db.one("SELECT error FROM postbox.held").await;
    assert_eq!(error, r"\u{20ac} is no \u{2192}");

    log.trouble(Some("\u{2192}"));
    log.renew().await.unwrap();
    let lease_error = "SELECT error FROM postbox.lease";
    assert_eq!(db.one::<String>(lease_error).await, r"\u{2192}");

    log.trouble(Some("a\0"));
    log.release().await.unwrap();
    assert_eq!(db.one::<String>(lease_error).await, r"a\u{0}");
}

async fn streams_are_independent(version: PgVersion) {
    let db = Db::new(version).await;
    db.insert(50, 5).await;
    let log = db.log();
    acquire(&log).await;
    super::drain(&log, 50).await;
    db.insert(50, 5).await;

    let mut options = db.options();
    options.stream = "audit".into();
    let audit = PostgresLog::new(options);
    acquire(&audit).await;
    assert_eq!(super::drain(&audit, 100).await.len(), 100, "a new stream begins with the oldest event there is");
    assert_eq!(super::drain(&log, 50).await.len(), 50);
}

async fn shards_share_the_keys(version: PgVersion) {
    let db = Db::new(version).await;
    db.insert(2_000, 200).await;

    let mut ids = Vec::new();
    for shard in 0..3 {
        let mut options = db.options();
        options.shard = shard;
        options.shards = 3;
        options.page_events_max = 100;
        options.poll_events_max = 50;
        let log = PostgresLog::new(options);
        acquire(&log).await;
        let count = format!(
            "SELECT count(*) FROM postbox.outbox WHERE postbox.slot(aggregate_type, aggregate_id) % 3 = {shard}"
        );
        let own: i64 = db.one(&count).await;
        ids.extend(super::drain(&log, usize::try_from(own).unwrap()).await);
    }

    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 2_000);
}
