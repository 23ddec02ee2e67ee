//! Faults of the database file. Each produces an error that names the file and the fix, and loses no event.

use super::{DEADLINE, File, LIMIT, in_time, insert, publish, settle, texts};
use postbox_engine::{ClaimLimit, DeadPolicy, Log, LogSource, Source, SourceError, SourceErrorKind, Verdict};
use postbox_sources::sqlite::{Options, SqliteLog, admin, migrate, version};
use std::path::Path;
use std::process::Command;
use tokio::time::Instant;

async fn acquire_error(options: Options) -> SourceError {
    in_time(SqliteLog::new(options).acquire()).await.expect_err("the file is unusable")
}

fn assert_error(error: &SourceError, kind: SourceErrorKind, words: &[&str]) {
    assert_eq!(error.kind, kind, "{error}");
    for word in words {
        assert!(error.to_string().contains(word), "{word:?} in: {error}");
    }
}

#[tokio::test]
async fn file_errors_have_a_path_and_a_hint() {
    use SourceErrorKind::Refused;
    let file = File::unmigrated();
    let error = acquire_error(file.options("r")).await;
    assert_error(&error, Refused, &["shop.db", "the file does not exist", "postbox migrate"]);

    let nowhere = Path::new("/nowhere/shop.db");
    assert_error(&migrate(nowhere, "postbox").unwrap_err(), Refused, &["/nowhere/shop.db", "correct the path"]);
    assert_error(&version(nowhere, "postbox").unwrap_err(), Refused, &["the file does not exist"]);

    std::fs::write(&file.path, "a text of more than a hundred bytes, which is no database. ".repeat(20)).unwrap();
    assert_error(&acquire_error(file.options("r")).await, Refused, &["shop.db", "not a SQLite database"]);
    assert_error(&migrate(&file.path, "postbox").unwrap_err(), Refused, &["not a SQLite database"]);
    let findings = admin::check(&file.path, "postbox").await;
    assert!(findings.iter().any(|f| !f.is_ok() && f.what.contains("not a SQLite database")), "{findings:?}");

    std::fs::write(&file.path, "").unwrap();
    let error = acquire_error(file.options("r")).await;
    assert_error(&error, Refused, &["shop.db", "prefix \"postbox\" does not exist", "postbox migrate"]);
    let findings = admin::check(&file.path, "postbox").await;
    assert!(findings.iter().any(|f| !f.is_ok() && f.remedy.as_deref() == Some("postbox migrate")), "{findings:?}");

    migrate(&file.path, "postbox").unwrap();
    file.connect().execute("INSERT INTO postbox_migration VALUES ('outbox', 99, '', 0, NULL)", []).unwrap();
    assert_error(&acquire_error(file.options("r")).await, Refused, &["version 99", "use a newer postbox"]);
}

#[tokio::test]
async fn a_lock_timeout_is_reported_and_loses_nothing() {
    let file = File::new();
    insert(&file.connect(), "a", 1);
    // The settle fails after a fixed number of attempts. The lease must outlast them, even on a slow machine.
    let options = Options { lease: 60 * DEADLINE, ..file.options("r") };
    let source = LogSource::new(SqliteLog::new(options), DeadPolicy::Skip);
    in_time(source.acquire()).await.unwrap();
    let claim = in_time(source.claim(LIMIT)).await.unwrap();

    let blocker = file.connect();
    blocker.execute_batch("BEGIN IMMEDIATE").unwrap();
    insert(&blocker, "a", 2);
    let published =
        |c: &postbox_engine::Claimed| postbox_engine::Settlement { ticket: c.ticket, verdict: Verdict::Published };
    let all: Vec<_> = claim.events.iter().map(published).collect();
    let settling = tokio::time::timeout(10 * DEADLINE, source.settle(&all, Instant::now()));
    let error = settling.await.expect("the settle hangs").unwrap_err();
    assert_error(&error, SourceErrorKind::Unavailable, &["shop.db", "write lock", "long transaction"]);

    // A standby relay checks the lease without the write lock.
    assert!(file.log("standing by").acquire().await.unwrap().is_err());

    blocker.execute_batch("COMMIT").unwrap();
    in_time(source.acquire()).await.unwrap();
    assert_eq!(publish(&source, 2).await, ["a 1", "a 2"]);
}

/// By default, an embedded relay migrates at each start.
#[test]
fn migrating_a_current_file_needs_no_write_lock() {
    let file = File::new();
    let writer = file.connect();
    writer.execute_batch("BEGIN IMMEDIATE").unwrap();
    assert_eq!(migrate(&file.path, "postbox").unwrap(), version(&file.path, "postbox").unwrap());
}

/// The relay must follow the path, and not keep reading the file that it once opened.
#[tokio::test]
async fn a_replaced_file_ends_the_lease_term() {
    let file = File::new();
    let other = File::new();
    let source = file.source("r").await;

    let aside = file.path.with_extension("aside");
    std::fs::rename(&file.path, &aside).unwrap();
    let error = in_time(source.claim(LIMIT)).await.unwrap_err();
    assert_error(&error, SourceErrorKind::Unavailable, &["shop.db", "no longer accessible", "restore the file"]);
    std::fs::rename(&aside, &file.path).unwrap();
    in_time(source.acquire()).await.unwrap();

    insert(&other.connect(), "new", 1);
    other.connect().query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
    std::fs::rename(&other.path, &file.path).unwrap();
    let error = in_time(source.claim(LIMIT)).await.unwrap_err();
    assert_error(&error, SourceErrorKind::Unavailable, &["shop.db", "replaced"]);
    assert_eq!(source.renew().await.unwrap_err().kind, SourceErrorKind::Unavailable);

    let remove_wal_files = || {
        for suffix in ["-wal", "-shm"] {
            let _ = std::fs::remove_file(file.path.with_file_name(format!("shop.db{suffix}")));
        }
    };

    let error = in_time(source.acquire()).await.unwrap_err();
    assert_error(&error, SourceErrorKind::Unavailable, &["shop.db-wal", "corrupt the new file", "hint: remove"]);
    assert!(version(&file.path, "postbox").is_err(), "no other caller in this process opens the file");

    remove_wal_files();
    in_time(source.acquire()).await.unwrap();
    assert_eq!(publish(&source, 1).await, ["new 1"]);

    std::fs::remove_file(&file.path).unwrap();
    let error = in_time(source.claim(LIMIT)).await.unwrap_err();
    assert_error(&error, SourceErrorKind::Unavailable, &["shop.db", "no longer accessible"]);
    let error = in_time(source.acquire()).await.unwrap_err();
    // The error is temporary, because this relay has opened the file before.
    assert_error(&error, SourceErrorKind::Unavailable, &["the file does not exist", "postbox migrate"]);

    std::fs::write(&file.path, "").unwrap();
    let error = in_time(source.acquire()).await.unwrap_err();
    assert_error(&error, SourceErrorKind::Unavailable, &["postbox migrate"]);

    let another = File::new();
    insert(&another.connect(), "back", 1);
    another.connect().query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
    remove_wal_files();
    std::fs::rename(&another.path, &file.path).unwrap();
    in_time(source.acquire()).await.unwrap();
    assert_eq!(publish(&source, 1).await, ["back 1"]);
}

/// All calls share the log's thread, which must still poll for new events between them.
#[tokio::test]
async fn frequent_renewals_do_not_starve_reads() {
    let file = File::new();
    let source = file.source("r").await;
    let busy = async {
        for n in 0..5_000 {
            source.renew().await.unwrap();
            if n == 100 {
                insert(&file.connect(), "new", 1);
            }
        }
    };

    let claim = in_time(async {
        tokio::select! {
            claim = source.claim(LIMIT) => claim.unwrap(),
            () = busy => panic!("the log did not poll for the new event"),
        }
    });
    assert_eq!(texts(&claim.await), ["new 1"]);
}

/// A backup is restored into the file while the relay runs. New events then reuse ids that the relay has passed in memory.
/// The relay must notice that, whichever lease the backup contains and however many new events there are.
#[tokio::test]
async fn a_restore_under_a_running_relay_is_detected() {
    for (lease, recorded, new) in [
        (Lease::Renewed, true, 5),
        (Lease::Same, true, 5),
        (Lease::Same, false, 5),
        (Lease::Same, false, 2),
        (Lease::None, true, 5),
        (Lease::None, false, 2),
    ] {
        println!("{lease:?}, lost events were settled: {recorded}, new events: {new}");
        restore_backup(lease, recorded, new).await;
    }
}

/// The relay's lease in the backup: from before a renewal, the very same as now, or from before its first start.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Lease {
    Renewed,
    Same,
    None,
}

async fn restore_backup(lease: Lease, recorded: bool, new: i64) {
    let file = File::new();
    let db = file.connect();
    insert(&db, "a", 1);

    let backup = file.path.with_file_name("backup.db");
    let back_up = || db.execute("VACUUM INTO ?1", [backup.to_str().unwrap()]).unwrap();
    if lease == Lease::None {
        back_up();
    }
    let source = file.source("r").await;
    publish(&source, 1).await;
    if lease != Lease::None {
        back_up();
    }
    if lease == Lease::Renewed {
        source.renew().await.unwrap();
    }

    for n in 2..=5 {
        insert(&db, "lost", n);
    }
    if recorded {
        publish(&source, 4).await;
    } else {
        assert_eq!(in_time(source.claim(LIMIT)).await.unwrap().events.len(), 4);
    }

    let trigger = "SELECT sql FROM sqlite_schema WHERE name = 'postbox_outbox_append'";
    let trigger: String = db.query_row(trigger, [], |row| row.get(0)).unwrap();
    db.execute("ATTACH ?1 AS b", [backup.to_str().unwrap()]).unwrap();
    db.execute_batch(
        "BEGIN;
         DROP TRIGGER postbox_outbox_append;
         DELETE FROM postbox_outbox;
         INSERT INTO postbox_outbox
         SELECT *
         FROM b.postbox_outbox;
         DELETE FROM postbox_cursor;
         INSERT INTO postbox_cursor
         SELECT *
         FROM b.postbox_cursor;
         DELETE FROM postbox_lease;
         INSERT INTO postbox_lease
         SELECT *
         FROM b.postbox_lease;
         UPDATE sqlite_sequence
         SET seq = (SELECT seq FROM b.sqlite_sequence WHERE name = 'postbox_outbox')
         WHERE name = 'postbox_outbox';",
    )
    .unwrap();
    db.execute_batch(&trigger).unwrap();
    for n in 2..2 + new {
        insert(&db, "new", n);
    }
    db.execute_batch("COMMIT").unwrap();

    let error = in_time(source.claim(LIMIT)).await.unwrap_err();
    assert_error(&error, SourceErrorKind::Unavailable, &["shop.db", "earlier state"]);

    in_time(source.acquire()).await.unwrap();
    let again = (lease == Lease::None).then(|| "a 1".to_owned()); // the backup does not know that it was sent
    let expected: Vec<String> = again.into_iter().chain((2..2 + new).map(|n| format!("new {n}"))).collect();
    assert_eq!(publish(&source, expected.len()).await, expected);
}

/// The lease was written while the clock was a day ahead, for example on a machine that boots without a hardware clock.
#[tokio::test]
async fn a_clock_set_back_does_not_prolong_a_lease() {
    let file = File::new();
    in_time(file.log("gone").acquire()).await.unwrap().unwrap();
    assert!(in_time(file.log("next").acquire()).await.unwrap().is_err(), "the owner may still be running");

    file.connect().execute("UPDATE postbox_lease SET until = until + 86400000", []).unwrap();
    in_time(file.log("next").acquire()).await.unwrap().expect("no lease lasts for a day");
}

/// The ids of a recreated outbox start at 1 again, while the cursor is at 2.
#[tokio::test]
async fn a_recreated_outbox_needs_a_rebase() {
    let file = File::new();
    let db = file.connect();
    let source = file.source("r").await;
    for n in 1..=2 {
        insert(&db, "a", n);
    }
    publish(&source, 2).await;
    source.release().await.unwrap();

    db.execute("DELETE FROM sqlite_sequence", []).unwrap();
    db.execute("DELETE FROM postbox_outbox", []).unwrap();
    let refused =
        db.execute("INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 'e')", []);
    assert!(refused.is_err(), "the event would never be sent");

    let error = acquire_error(file.options("next")).await;
    assert_error(&error, SourceErrorKind::Refused, &["is at id 2", "recreated"]);
    let findings = admin::check(&file.path, "postbox").await;
    let hint = findings.iter().find(|f| !f.is_ok()).and_then(|f| f.remedy.clone()).unwrap();
    assert!(error.to_string().contains(&format!("hint: run `{hint}`")), "{error}");

    db.execute(
        "INSERT INTO postbox_held (stream, id, key, state, attempts, relay, at)
         VALUES ('main', 1, 7, 'dead', 1, 'r', 0)",
        [],
    )
    .unwrap();
    assert_eq!(hint, "postbox rebase");
    assert_eq!(admin::rebase(&file.path, "postbox").await.unwrap(), Some(0));
    assert_eq!(admin::rebase(&file.path, "postbox").await.unwrap(), None);
    let held: i64 = db.query_row("SELECT count(*) FROM postbox_held", [], |r| r.get(0)).unwrap();
    assert_eq!(held, 0, "another event will reuse the held row's id");

    insert(&db, "a", 3);
    assert_eq!(publish(&file.source("next").await, 1).await, ["a 3"]);
}

/// A settle that fails with SQLITE_FULL writes nothing, and the relay recovers once there is space.
#[tokio::test]
async fn a_settle_on_a_full_disk_changes_nothing() {
    let file = File::new();
    let db = file.connect();
    for n in 1..=2 {
        insert(&db, "a", n);
    }
    let source = file.source("r").await;
    let claim = in_time(source.claim(ClaimLimit { events_max: 1, ..LIMIT })).await.unwrap();

    // An exhausted AUTOINCREMENT key causes the same error as a full disk.
    db.execute_batch(
        "CREATE TABLE used_up (n INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO used_up VALUES (9223372036854775807);
         CREATE TRIGGER full AFTER INSERT ON postbox_cursor BEGIN INSERT INTO used_up VALUES (NULL); END",
    )
    .unwrap();

    let all = [postbox_engine::Settlement { ticket: claim.events[0].ticket, verdict: Verdict::Published }];
    let error = source.settle(&all, Instant::now()).await.unwrap_err();
    assert_error(&error, SourceErrorKind::Unavailable, &["shop.db", "full", "nothing is lost"]);
    assert_eq!(file.count("SELECT count(*) FROM postbox_cursor"), 0);

    db.execute("DROP TRIGGER full", []).unwrap();
    in_time(source.acquire()).await.unwrap();
    assert_eq!(publish(&source, 2).await, ["a 1", "a 2"]);
}

/// Fills a real file system of 4 MiB, in a private mount namespace.
#[cfg(feature = "server-tests")]
#[test]
fn the_relay_reports_a_full_disk_and_recovers() {
    let folder = tempfile::tempdir().unwrap();
    let script = r#"mount -t tmpfs -o size=4m none "$1" && exec "$2" full "$1/shop.db" "$1/filler""#;
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "sh", "-c", script, "sh"]);
    let output = command.arg(folder.path()).arg(super::processes::program()).output().unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{stderr}");
    assert!(stdout.contains("shop.db") && stdout.contains("free some space"), "{stdout}");
    assert!(stdout.ends_with("all sent after 1 failure\n"), "{stdout}");
}

/// A read-only folder keeps SQLite from creating its WAL files. The test uses mounts, because root ignores permissions.
#[cfg(feature = "server-tests")]
#[test]
fn a_read_only_file_or_folder_is_reported() {
    for read_only in ["shop.db", "."] {
        let file = File::new();
        let script = r#"mount --bind "$1" "$1" && mount -o remount,bind,ro "$1" && exec "$2" relay "$3" r"#;
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-c", script, "sh"]);
        command.arg(file.folder.path().join(read_only)).arg(super::processes::program()).arg(&file.path);
        let output = command.output().unwrap();

        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success());
        assert!(stderr.contains("shop.db: could not") && stderr.contains("write permission"), "{stderr}");
        assert!(stderr.contains("Refused"), "{stderr}");
    }
}

#[tokio::test]
async fn check_passes_a_healthy_file() {
    let file = File::new();
    let source = LogSource::new(SqliteLog::new(file.options("r")), DeadPolicy::Skip);
    in_time(source.acquire()).await.unwrap();
    insert(&file.connect(), "a", 1);
    let claim = in_time(source.claim(LIMIT)).await.unwrap();
    assert_eq!(texts(&claim), ["a 1"]);
    settle(&source, &claim, Verdict::Published).await;

    let findings = admin::check(&file.path, "postbox").await;
    assert!(findings.len() >= 5 && findings.iter().all(|f| f.is_ok()), "{findings:?}");

    file.connect().query_row("PRAGMA journal_mode = DELETE", [], |_| Ok(())).unwrap_err(); // the relay has it open
    source.release().await.unwrap();
    drop(source);
    super::until("the relay's thread closes the file", || {
        file.connect().query_row("PRAGMA journal_mode = DELETE", [], |_| Ok(())).is_ok()
    });

    let findings = admin::check(&file.path, "postbox").await;
    assert!(findings.iter().any(|f| !f.is_ok() && f.what.contains("journal_mode")), "{findings:?}");
}
