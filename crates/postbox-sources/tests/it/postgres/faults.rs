//! Faults of the PostgreSQL source: lost connections, server crashes, stalled relays and missing privileges.
//!
//! The log reads events on its `reader` connection. It records outcomes and renews the lease on its `settler` connection.

use super::{Db, LIMIT, SECOND, acquire, client, drain, in_time, on_installed_and_18, published, relayed_until, until};
use crate::crashes::assert_crash_counting;
use postbox_engine::{Log, SourceErrorKind};
use postbox_sources::postgres::{PostgresGroup, PostgresLog, PostgresOptions};
use postbox_testkit::services::{Mode, PgVersion, Postgres, TcpProxy};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

on_installed_and_18! {
    a_killed_connection_loses_no_event
    a_failed_renewal_reports_whether_to_retry
    crashes_are_blamed_on_the_only_event_in_flight
    a_lease_is_released_after_a_disconnect
    a_settle_during_a_takeover_changes_nothing
    a_clock_set_back_does_not_prolong_a_lease
    a_crashed_server_loses_nothing
    a_half_open_connection_hangs_nothing_full_tier
    a_silent_host_is_skipped
    a_stalled_relay_holds_no_statement_open
    pages_are_limited_by_bytes
    a_missing_privilege_is_reported
}

/// Terminates the log's connection with the given role.
async fn kill(db: &Db, role: &str) {
    let sessions =
        format!("FROM pg_stat_activity WHERE application_name = 'postbox {role}' AND datname = current_database()");
    let count = format!("SELECT count(*) {sessions}");
    until("one session is left", async || db.one::<i64>(&count).await == 1).await; // a probe may be ending

    assert_eq!(db.one::<i64>(&format!("SELECT count(pg_terminate_backend(pid)) {sessions}")).await, 1, "{role}");
}

async fn a_killed_connection_loses_no_event(version: PgVersion) {
    let db = Db::new(version).await;
    let log = db.log();
    acquire(&log).await;

    for role in ["reader", "settler"] {
        kill(&db, role).await;
        db.insert(5, 5).await;
        let error = match in_time("an answer", log.read(LIMIT)).await {
            Err(error) => error,
            Ok(page) => log.record(&published(&page)).await.expect_err("the settler is gone"),
        };
        assert_eq!(error.kind, SourceErrorKind::Unavailable, "{error}");

        acquire(&log).await;
        drain(&log, 5).await;
    }
}

async fn crashes_are_blamed_on_the_only_event_in_flight(version: PgVersion) {
    let db = Db::new(version).await;
    // Each log is dropped as in a crash, and the next one waits for its lease to expire.
    let relay = || PostgresLog::new(PostgresOptions { ttl: SECOND, ..db.options() });
    let store_error =
        async |error: &str| db.sql(&format!("UPDATE postbox.lease SET retention_error = '{error}'")).await;
    assert_crash_counting(relay, store_error).await;
}

/// A lost connection ends the lease term. After another error, the next renewal may succeed.
async fn a_failed_renewal_reports_whether_to_retry(version: PgVersion) {
    let db = Db::new(version).await;
    let log = db.log();
    acquire(&log).await;

    db.sql("ALTER TABLE postbox.lease RENAME COLUMN until TO later").await;
    let error = log.renew().await.unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Refused, "{error}");

    db.sql("ALTER TABLE postbox.lease RENAME COLUMN later TO until").await;
    log.renew().await.unwrap();

    kill(&db, "settler").await;
    let error = in_time("the connection ends", async {
        loop {
            match log.renew().await {
                Err(error) if error.kind == SourceErrorKind::Disconnected => break error,
                _ => postbox_testkit::poll_pause().await,
            }
        }
    });
    assert!(error.await.to_string().contains("renew the lease"));
}

async fn a_lease_is_released_after_a_disconnect(version: PgVersion) {
    let db = Db::new(version).await;
    let log = db.log();
    acquire(&log).await;
    kill(&db, "settler").await;
    until("the connection has ended", async || log.renew().await.is_err()).await;

    log.release().await.unwrap();
    let free = "SELECT until IS NULL FROM postbox.lease";
    assert!(db.one::<bool>(free).await, "another relay need not wait");
    log.release().await.unwrap();
}

/// Another relay has incremented the epoch (the fencing token), but has not committed yet.
async fn a_settle_during_a_takeover_changes_nothing(version: PgVersion) {
    let db = Db::new(version).await;
    let log = db.log();
    acquire(&log).await;
    db.insert(5, 5).await;
    let page = in_time("a page", log.read(LIMIT)).await.unwrap();

    let rival = client(&db.url).await;
    rival.batch_execute("BEGIN; UPDATE postbox.lease SET epoch = epoch + 1").await.unwrap();
    let waits = "SELECT count(*)
                 FROM pg_stat_activity
                 WHERE application_name = 'postbox settler' AND datname = current_database()
                   AND wait_event_type = 'Lock'";
    let commits = async {
        until("the settle waits", async || db.one::<i64>(waits).await != 0).await;
        rival.batch_execute("COMMIT").await.unwrap();
    };

    let before: i64 = db.one("SELECT count(*) FROM postbox.cursor").await;
    let changes = published(&page);
    let (settled, ()) = tokio::join!(log.record(&changes), commits);

    assert_eq!(settled.unwrap_err().kind, SourceErrorKind::LeaseLost);
    assert_eq!(db.one::<i64>("SELECT count(*) FROM postbox.cursor").await, before);
}

async fn a_clock_set_back_does_not_prolong_a_lease(version: PgVersion) {
    let db = Db::new(version).await;
    acquire(&db.log()).await; // dropped as in a crash
    db.sql("UPDATE postbox.lease SET owner = 'gone'").await;
    assert!(db.log().acquire().await.unwrap().is_err(), "the owner may still be running");

    db.sql("UPDATE postbox.lease SET until = until + interval '1 day'").await;
    let log = db.log();
    log.acquire().await.unwrap().expect("no lease lasts for a day");
    assert!(db.log().acquire().await.unwrap().is_err(), "the new lease is respected");
}

/// The server is killed in the middle of a large window, with a transaction open. It may lose the last settles, but no event.
async fn a_crashed_server_loses_nothing(version: PgVersion) {
    let mut server = Postgres::start(version).unwrap();
    let db = Db::on(&server, "postbox").await;
    db.insert(20_000, 50).await;
    let open = client(&db.url).await;
    open.batch_execute(
        "BEGIN; INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 't')",
    )
    .await
    .unwrap();

    let log = db.log();
    acquire(&log).await;
    let before = drain(&log, 8_000).await;

    server.crash().unwrap();
    let error = in_time("an error", async {
        loop {
            if let Err(error) = log.read(LIMIT).await {
                break error;
            }
        }
    })
    .await;
    assert_eq!(error.kind, SourceErrorKind::Unavailable, "{error}");
    assert_eq!(log.acquire().await.unwrap_err().kind, SourceErrorKind::Unavailable, "the server may come back");

    server.restart().unwrap();
    acquire(&log).await;
    let mut after = drain(&log, 20_000 - before.len()).await;
    while after.last() != Some(&20_000) {
        after.extend(drain(&log, 1).await);
    }

    assert!(after.is_sorted_by(|a, b| a < b), "ids increase strictly within a lease term");
    let seen: std::collections::HashSet<i64> = before.iter().chain(&after).copied().collect();
    assert_eq!(seen.len(), 20_000);
    let again = before.len() + after.len() - seen.len();
    println!("read again after the crash: {again}");
}

async fn a_half_open_connection_hangs_nothing_full_tier(version: PgVersion) {
    let db = Db::new(version).await;
    let proxy = TcpProxy::start(Postgres::shared(version).port()).unwrap();
    let mut options = db.options();
    options.url = db.url.replace(&Postgres::shared(version).port().to_string(), &proxy.port().to_string()).into();
    options.ttl = Duration::from_secs(2); // also the timeout of each call that gets no answer
    let log = PostgresLog::new(options.clone());
    let group = PostgresGroup::new(options, None);

    acquire(&log).await;
    group.look().await.unwrap();
    db.insert(5, 5).await;
    let page = in_time("a page", log.read(LIMIT)).await.unwrap();

    proxy.set(Mode::Silent);
    for result in [log.record(&published(&page)).await, log.renew().await.map(|_| ()), log.acquire().await.map(|_| ())]
    {
        let error = result.expect_err("nobody answers");
        assert_eq!(error.kind, SourceErrorKind::Unavailable, "{error}");
    }
    assert!(group.look().await.is_err());

    proxy.hang();
    proxy.set(Mode::Pass);
    until("the log reconnects", async || matches!(log.acquire().await, Ok(Ok(_)))).await;
    until("the group reconnects", async || group.look().await.is_ok()).await;

    // The unanswered settle may have committed or not, so its five events may be read again.
    db.insert(2, 2).await;
    let ids = drain(&log, 2).await;
    assert!(matches!(ids.len(), 2 | 5 | 7), "{ids:?}");
}

/// The first host neither answers nor refuses, like an old primary whose machine is gone.
async fn a_silent_host_is_skipped(version: PgVersion) {
    let db = Db::new(version).await;
    let port = Postgres::shared(version).port();
    let proxy = TcpProxy::start(port).unwrap();
    proxy.set(Mode::Silent);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{port}", proxy.port());
    let url = db.url.replace(&format!("127.0.0.1:{port}"), &hosts) + "?target_session_attrs=read-write";

    acquire(&PostgresLog::new(PostgresOptions { url: url.into(), ..db.options() })).await;
}

async fn a_stalled_relay_holds_no_statement_open(version: PgVersion) {
    let db = Db::new(version).await;
    db.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload_binary)
         SELECT 'a', g::text, 't', decode(repeat('00', 20000), 'hex')
         FROM generate_series(1, 3000) g",
    )
    .await;

    let log = db.log();
    acquire(&log).await;
    let first = in_time("a page", log.read(LIMIT)).await.unwrap();
    log.record(&published(&first)).await.unwrap();

    let readers = "SELECT count(*)
                   FROM pg_stat_activity
                   WHERE application_name = 'postbox reader' AND datname = current_database()";
    until("the reader closes its connection", async || db.one::<i64>(readers).await == 0).await;

    let ids = drain(&log, 3000 - first.events.len()).await;
    assert!(ids.is_sorted_by(|a, b| a < b), "reading resumes without duplicates");
    assert_eq!(ids.len() + first.events.len(), 3000);
}

async fn pages_are_limited_by_bytes(version: PgVersion) {
    let db = Db::new(version).await;
    let log = db.log();
    acquire(&log).await;

    for n in [50, 1_500] {
        // The first batch fits in one poll, and the second is a large window.
        db.sql(&format!(
            "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload_binary)
             SELECT 'a', g::text, 't', decode(repeat('00', 100000), 'hex')
             FROM generate_series(1, {n}) g"
        ))
        .await;

        let mut ids = Vec::new();
        while ids.len() < n {
            let page = in_time("a page", log.read(LIMIT)).await.unwrap();
            let bytes: usize = page.events.iter().map(|e| e.bytes()).sum();
            assert!(bytes <= (1 << 20) + 110_000, "a page of {bytes} bytes");
            log.record(&published(&page)).await.unwrap();
            ids.extend(page.events.iter().map(|e| e.id()));
        }
        assert!(ids.is_sorted_by(|a, b| a < b) && ids.len() == n);
    }
}

async fn a_missing_privilege_is_reported(version: PgVersion) {
    let db = Db::new(version).await;
    let port = Postgres::shared(version).port();
    let database = db.url.rsplit('/').next().unwrap();
    db.sql(&format!("CREATE ROLE weak_{database} LOGIN; GRANT USAGE ON SCHEMA postbox TO weak_{database}")).await;

    let options = PostgresOptions::new(format!("postgres://weak_{database}@127.0.0.1:{port}/{database}"));
    let error = PostgresLog::new(options).acquire().await.unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Refused);
    assert!(
        error.message.contains("permission denied") && error.message.contains("postbox migrate --print"),
        "{error}"
    );
}

/// With the grants of `postbox migrate --print`, a relay can read, settle, empty partitions and sleep.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_relays_role_is_enough() {
    let db = Db::keeping(Postgres::shared(PgVersion::V18), "postbox", SECOND).await;
    let database = db.url.rsplit('/').next().unwrap();
    let roles =
        postbox_sources::postgres::roles::roles_script("postbox", &format!("w_{database}"), &format!("r_{database}"))
            .unwrap();
    db.sql(&roles).await;
    db.sql(&format!("ALTER ROLE r_{database} LOGIN; ALTER DATABASE {database} SET postbox.wake = on")).await;

    let port = Postgres::shared(PgVersion::V18).port();
    let url = format!("postgres://r_{database}@127.0.0.1:{port}/{database}");
    let log = PostgresLog::new(PostgresOptions { url: url.clone().into(), retention: SECOND, ..db.options() });
    acquire(&log).await;
    db.insert(1500, 10).await;
    drain(&log, 1500).await;

    db.sql("SELECT setval('postbox.wake', 9999999999999)").await;
    let is_released = async || db.one::<i64>("SELECT last_value FROM postbox.wake").await == 1;
    relayed_until("the role has released the wake lease", &log, is_released).await;
    db.insert(10, 10).await;
    drain(&log, 10).await;

    in_time("a bin is emptied", async {
        while db.one::<i64>("SELECT count(*) FROM postbox.outbox").await > 1_000 {
            db.insert(1, 1).await; // a later settle shows that the earlier ones are older than the retention
            drain(&log, 1).await;
            postbox_testkit::poll_pause().await;
        }
    })
    .await;

    // The role may not alter tables, which a rebase does.
    log.release().await.unwrap();
    db.sql("UPDATE postbox.cursor SET database = 1").await;
    let error = crate::admin_operations::admin_of(&url).rebase().await.unwrap_err().message;
    assert!(error.contains("as the owner of schema postbox"), "{error}");
}

/// A server that speaks PostgreSQL's protocol and is another product.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_product_is_refused_by_name() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("postgres://u:hunter2@127.0.0.1:{}/d", listener.local_addr().unwrap().port());
    let serve = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut buffer = [0; 4096];
        let _startup = socket.read(&mut buffer).await.unwrap();
        socket.write_all(b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I").await.unwrap();

        // After AuthenticationOk and ReadyForQuery, the mock answers the version query with one row.
        let _query = socket.read(&mut buffer).await.unwrap();
        let version = b"CockroachDB CCL v25.1.0 (x86_64-pc-linux-gnu)";
        let mut answer = b"T\0\0\0\x20\0\x01version\0\0\0\0\0\0\0\0\0\0\x19\xff\xff\xff\xff\xff\xff\0\0D".to_vec();
        answer.extend((10 + version.len() as u32).to_be_bytes());
        answer.extend([0, 1]);
        answer.extend((version.len() as u32).to_be_bytes());
        answer.extend(version);
        answer.extend(b"C\0\0\0\x0dSELECT 1\0Z\0\0\0\x05I");
        socket.write_all(&answer).await.unwrap();
        let _end = socket.read(&mut buffer).await;
    });

    let error = in_time("an answer", PostgresLog::new(PostgresOptions::new(url)).acquire()).await.unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Refused, "{error}");
    assert!(error.message.contains("CockroachDB CCL v25.1.0") && !error.message.contains("hunter2"), "{error}");
    serve.await.unwrap();
}

#[tokio::test]
async fn no_error_shows_the_password() {
    let port = postbox_testkit::services::free_port().unwrap();
    let missing = Db::new(PgVersion::installed()).await;
    let schema = {
        let mut options = missing.options();
        options.schema = "elsewhere".into();
        options
    };
    let nowhere = PostgresOptions::new(format!("postgres://u:hunter2@127.0.0.1:{port}/d"));
    let unknown = PostgresOptions::new(format!(
        "postgres://postgres:hunter2@127.0.0.1:{}/nowhere",
        Postgres::shared(PgVersion::installed()).port()
    ));

    for (options, kind, words) in [
        (nowhere, SourceErrorKind::Unavailable, "could not connect"),
        (unknown, SourceErrorKind::Refused, "nowhere"),
        (schema, SourceErrorKind::Refused, "postbox migrate"),
    ] {
        assert!(!format!("{options:?}").contains("hunter2"));
        let error = in_time("an error", PostgresLog::new(options).acquire()).await.unwrap_err();
        assert_eq!(error.kind, kind, "{error}");
        assert!(error.message.contains(words), "{words}: {error}");

        let mut error_chain = format!("{error:?}");
        let mut cause: &dyn std::error::Error = &error;
        while let Some(inner) = cause.source() {
            error_chain += &format!("{inner} {inner:?}");
            cause = inner;
        }
        assert!(!error_chain.contains("hunter2"), "{error_chain}");
    }
    drop(client(&missing.url).await);
}
