//! The inbox and idempotent requests on MariaDB, called as plain SQL through the command-line client.
//!
//! The inbox's `accept` admits an event id once, `accept_newer` any higher version of an aggregate, and `accept_in_order`
//! only its next sequence number. `begin_request` takes an operation, a key, a request hash and a tenant, and returns the
//! stored response or NULL. PB005 reports an invalid event id, PB006 a reused key, and PB007 a missing key or response. The
//! backtick in the schema's name tests quoting.

use postbox_testkit::services::MariaDb;
use std::thread;
use std::time::{Duration, Instant};

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// A procedure that returns once `count` transactions wait for a lock, or after 30 seconds.
const OTHERS_WAIT: &str = "DELIMITER ;;
CREATE PROCEDURE shop.others_wait(count int)
BEGIN
  DECLARE deadline datetime DEFAULT sysdate() + INTERVAL 30 SECOND;
  WHILE (SELECT count(*) FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT') < count AND sysdate() < deadline DO
    DO sleep(0.15); -- the schedule: the server refreshes innodb_trx only after 0.1 s without a read
  END WHILE;
END;;";

/// Starts a server with the service's own database, and a user who has only the privileges that a service needs.
fn shop() -> MariaDb {
    let db = MariaDb::start().unwrap();
    db.run("root", "DROP DATABASE IF EXISTS shop; DROP DATABASE IF EXISTS `post``box`; DROP USER IF EXISTS app;")
        .unwrap();
    for part in postbox::schema::MYSQL {
        // The inbox's last step installs its expiry.
        let steps = if part.name == "inbox" { part.steps } else { &part.steps[..1] };
        db.run("root", &String::from_iter(steps.iter().map(|step| step.mysql("post`box")))).unwrap();
    }

    let setup = "CREATE DATABASE shop; \
                 CREATE TABLE shop.account (id int PRIMARY KEY, balance int NOT NULL); \
                 CREATE USER app; \
                 GRANT ALL ON shop.* TO app; \
                 GRANT EXECUTE ON `post``box`.* TO app;";
    db.run("root", setup).unwrap();
    db.run("root", OTHERS_WAIT).unwrap();
    db
}

/// Runs one transaction as the service and returns what it selects. Retries after a deadlock, which is error 1213.
fn transaction(db: &MariaDb, level: &str, sql: &str) -> String {
    let script = format!("USE shop; SET TRANSACTION ISOLATION LEVEL {level}; BEGIN; {sql} COMMIT;");
    loop {
        match db.run("app", &script) {
            Ok(output) => return output,
            Err(error) => assert!(error.to_string().starts_with("ERROR 1213"), "{error}"),
        }
    }
}

fn read_committed(db: &MariaDb, sql: &str) -> String {
    transaction(db, "READ COMMITTED", sql)
}

/// Runs `task` on `count` threads and returns the sorted results.
fn concurrently(count: usize, task: impl Fn() -> String + Sync) -> Vec<String> {
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|_| scope.spawn(&task)).collect();
        let mut outputs: Vec<String> = threads.into_iter().map(|handle| handle.join().unwrap()).collect();
        outputs.sort();
        outputs
    })
}

#[test]
fn mysql_concurrent_and_failed_deliveries_apply_an_event_once() {
    let db = shop();
    for (account, level) in LEVELS.iter().enumerate() {
        read_committed(&db, &format!("INSERT INTO account VALUES ({account}, 0);"));
        let accept =
            format!("SET @new = `post``box`.accept('billing', '019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5{account}');");
        // This delivery fails before its commit, so it must leave the id unused.
        assert!(db.run("app", &format!("USE shop; BEGIN; {accept} SIGNAL SQLSTATE '45000'; COMMIT;")).is_err());

        // The transaction that gets the id stays open until the other five wait for it, so that all six overlap.
        let effect = format!(
            "{accept} UPDATE account SET balance = balance + 10 WHERE id = {account} AND @new;
             CALL others_wait(5 * @new); SELECT @new;"
        );
        let outputs = concurrently(6, || transaction(&db, level, &effect));

        assert_eq!(outputs, ["0", "0", "0", "0", "0", "1"], "{level}");
        assert_eq!(read_committed(&db, &format!("SELECT balance FROM account WHERE id = {account};")), "10", "{level}");
    }

    for id in ["'nonsense'", "'ab'", "NULL"] {
        let error = db.run("app", &format!("SELECT `post``box`.accept('billing', {id})")).unwrap_err().to_string();
        assert!(error.starts_with("ERROR 30005 (PB005)"), "{error}");
    }
}

#[test]
fn mysql_accepts_by_sequence_number_and_by_version() {
    let db = shop();
    let id = |n| format!("019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5{n}");
    let accept = |seq, n| {
        read_committed(&db, &format!("SELECT `post``box`.accept_in_order('ledger', 'order', 'ä', {seq}, '{}');", id(n)))
    };

    let outputs = [(2, 2), (1, 1), (1, 1), (2, 2), (4, 4), (1, 1)].map(|(seq, n)| accept(seq, n));
    assert_eq!(outputs, ["gap", "apply", "duplicate", "apply", "gap", "duplicate"]);

    // Another event id with the latest number is no redelivery, so it is reported as a duplicate key.
    let twice = format!("SELECT `post``box`.accept_in_order('ledger', 'order', 'ä', 2, '{}')", id(9));
    assert!(db.run("app", &twice).unwrap_err().to_string().starts_with("ERROR 1062 (23000)"));

    let newer =
        |id, seq| read_committed(&db, &format!("SELECT `post``box`.accept_newer('ledger', 'order', '{id}', {seq});"));
    // Ids that differ in case or by a trailing space are other aggregates, although the default collation equates them.
    assert_eq!(
        [newer("ä", 57), newer("ä", 57), newer("ä", 3), newer("Ä", 3), newer("ä ", 3)],
        ["1", "0", "0", "1", "1"]
    );
    assert_eq!(accept(58, 8), "apply", "a state that was fetched ends the gap");
    assert_eq!([newer("new", 0), newer("new", 0), newer("new", 1)], ["1", "0", "1"], "versions may count from 0");
}

#[test]
fn mysql_concurrent_requests_run_once_and_get_the_same_response() {
    let db = shop();
    let begin = "SET @answer = `post``box`.begin_request('order.place', 'key', 'hash', '');";
    for (account, level) in LEVELS.iter().enumerate() {
        read_committed(&db, &format!("INSERT INTO account VALUES ({account}, 0);"));
        let begin = begin.replace("key", &format!("key {account}"));
        // If this request gets the key first, it fails once the other five wait for it. Exactly one of them must take over.
        let failing =
            format!("USE shop; BEGIN; {begin} CALL others_wait(IF(@answer IS NULL, 5, 0)); SIGNAL SQLSTATE '45000';");
        // If a response is stored, this script changes nothing and does not call finish_request.
        // The two spaces in the response show that it is stored without reformatting.
        let place = format!(
            "{begin} UPDATE account SET balance = balance + 1 WHERE id = {account} AND @answer IS NULL;
             SELECT CASE WHEN @answer IS NULL
               THEN `post``box`.finish_request('order.place', 'key {account}', '{{\"id\":  7}}', '')
             END IS NULL;
             SELECT coalesce(@answer, '{{\"id\":  7}}');"
        );

        let outputs = thread::scope(|scope| {
            scope.spawn(|| assert!(db.run("app", &failing).is_err()));
            concurrently(5, || transaction(&db, level, &place))
        });

        assert!(outputs.iter().all(|output| output.ends_with("{\"id\":  7}")), "{level}: {outputs:?}");
        assert_eq!(read_committed(&db, &format!("SELECT balance FROM account WHERE id = {account};")), "1", "{level}");
    }

    let refused = |sql: &str, code| {
        let error = db.run("app", sql).unwrap_err().to_string();
        assert!(error.contains(code), "{error}");
    };
    refused("SELECT `post``box`.begin_request('order.place', 'key 0', 'other', '')", "ERROR 30006 (PB006)");
    refused("SELECT `post``box`.begin_request('order.place', '', 'hash', '')", "ERROR 30007 (PB007)");

    // This commits a request without a response, so its retry is refused.
    read_committed(&db, begin);
    refused(begin, "ERROR 30007 (PB007)");

    // For another tenant, `key 0` is a new key, so its different hash is no conflict.
    assert_eq!(
        read_committed(&db, "SELECT `post``box`.begin_request('order.place', 'key 0', 'other', 'acme') IS NULL;"),
        "1"
    );
}

#[test]
fn mysql_only_rows_older_than_the_retention_expire() {
    let db = shop();
    // `request_gate` serves here only as a table of numbers.
    let fill = "INSERT INTO `post``box`.inbox SELECT unhex(left(sha2(number, 256), 32)), 'billing', utc_timestamp(), 0
                  FROM `post``box`.request_gate LIMIT 1500;
                INSERT INTO `post``box`.request SELECT number, 'order.place', '', '', '{}', utc_timestamp()
                  FROM `post``box`.request_gate LIMIT 1500;";
    db.run("root", fill).unwrap();

    let count = "SELECT (SELECT count(*) FROM `post``box`.inbox), (SELECT count(*) FROM `post``box`.request);";
    let expire = "CALL `post``box`.inbox_expire(); CALL `post``box`.request_expire();";
    assert_eq!(db.run("root", &format!("{expire} {count}")).unwrap(), "1500\t1500");

    // Ids expire after 30 days, and requests after 7. Both counts exceed the 1,000 rows that one DELETE removes.
    let age = "UPDATE `post``box`.inbox SET accepted_at = accepted_at - INTERVAL 31 DAY LIMIT 1400;
               UPDATE `post``box`.request SET created_at = created_at - INTERVAL 8 DAY LIMIT 1300;";
    assert_eq!(db.run("root", &format!("{age} {expire} {count}")).unwrap(), "100\t200");

    // With the event scheduler on, rows expire without a call.
    let schedule_expiry = "UPDATE `post``box`.inbox SET accepted_at = accepted_at - INTERVAL 31 DAY LIMIT 60;
                           UPDATE `post``box`.request SET created_at = created_at - INTERVAL 8 DAY LIMIT 70;
                           SET GLOBAL event_scheduler = ON;
                           ALTER EVENT `post``box`.inbox_expire ON SCHEDULE EVERY 1 SECOND;
                           ALTER EVENT `post``box`.request_expire ON SCHEDULE EVERY 1 SECOND;";
    db.run("root", schedule_expiry).unwrap();

    let deadline = Instant::now() + Duration::from_secs(60);
    while db.run("root", count).unwrap() != "40\t130" {
        assert!(Instant::now() < deadline, "{}", db.run("root", count).unwrap());
        postbox_testkit::blocking_poll_pause();
    }
}

#[test]
fn mysql_the_guides_sql_runs() {
    let guide = postbox_testkit::page("docs/consume/inbox.md").split("## On MySQL").nth(1).unwrap();
    let listing = guide.split("```sql\n").nth(1).unwrap().split("```").next().unwrap();

    let db = MariaDb::start().unwrap();
    db.run("root", "DROP DATABASE IF EXISTS postbox; DROP USER IF EXISTS billing; CREATE USER billing;").unwrap();
    for part in postbox::schema::MYSQL {
        db.run("root", &part.steps[0].mysql("postbox")).unwrap();
    }

    // The listing accepts a new event (1), begins a new request (NULL) and finishes it (1).
    assert_eq!(db.run("root", listing).unwrap(), "1\nNULL\n1");
    // The second run comments out the GRANT, which `billing` may not run. It fails because the request is already finished.
    assert_eq!(db.run("billing", &listing.replace("GRANT", "-- ")).unwrap_err().to_string().lines().count(), 1);
}

/// Truncation would make two different keys equal.
#[test]
fn mysql_refuses_overlong_arguments_in_a_lax_sql_mode() {
    let db = shop();
    for call in [
        "accept(@long, uuid())",
        "accept('billing', concat(uuid(), '-2'))",
        "accept_in_order('ledger', 'order', @long, 1, uuid())",
        "accept_newer('search', @long, '7', 1)",
        "accept_newer('search', 'product', @long, 1)",
        "begin_request(@long, 'key', 'hash', '')",
        "begin_request('order.place', @long, 'hash', '')",
        "begin_request('order.place', 'key', @long, '')",
        "begin_request('order.place', 'key', 'hash', @long)",
    ] {
        let sql = format!("SET sql_mode = '', @long = repeat('x', 2000); BEGIN; SELECT `post``box`.{call};");
        let error = db.run("app", &sql).expect_err(call).to_string();
        // Error 1406 is MySQL's "Data too long", and 30005 is the number of PB005.
        assert!(error.starts_with("ERROR 1406") || error.starts_with("ERROR 30005"), "{call}: {error}");
    }
}
