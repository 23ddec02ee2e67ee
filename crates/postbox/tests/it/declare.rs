//! A worker declares its consumer, on PostgreSQL and MariaDB. In the statements, `@` is the schema, and `#1` is a UUID.
//!
//! A *consumer* is a named reader of events, and its *declaration* stores its event types and retry policy. A *lane* is one
//! aggregate's events in the consumer's queue.

use crate::db::Db;
use postbox::DatabaseError;
use postbox::worker::{Consumer, HandlerError, Order, QueueDatabase, QueuedEvent};
use postbox_testkit::services::{MariaDb, PgVersion};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::time::Duration;
use tokio_postgres::SimpleQueryMessage;

/// Queues two events of one order, with a backoff so long that no retry becomes due during a test.
const PLACE_AND_PAY: &str = "
    CALL @subscribe('mail');

    INSERT INTO @queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
      aggregate_id, event_type, schema_version, content_type, headers)
    VALUES
      ('mail', #1, 1, #1, 'new', false, now(), 'order', 'order', '1', 'order.placed', 1, 'text/plain', '{}'),
      ('mail', #1, 2, #2, 'new', false, now(), 'order', 'order', '1', 'order.paid', 1, 'text/plain', '{}');

    INSERT INTO @queue_lane (consumer, lane, head, due_at)
    VALUES ('mail', #1, 1, '2000-01-01');

    UPDATE @queue_consumer
    SET backoff_ms = 300000, lease_ms = 3600000";

const REMOVE: &str = "BEGIN; DELETE FROM @queue_receiver; DELETE FROM @queue_consumer; COMMIT";

const OWN_DECLARATION: &str = "
    SELECT d.options
    FROM @queue_declaration d
    JOIN @queue_worker w ON w.id = d.declarer";

/// Makes the first three attempts to declare fail. A sequence counts the attempts, because a rollback does not undo
/// `nextval`.
const THREE_FAILURES: &str = "
    CREATE SEQUENCE calls;

    CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
      CASE nextval('calls')
        WHEN 1 THEN RAISE serialization_failure;
        WHEN 2 THEN RAISE deadlock_detected;
        WHEN 3 THEN PERFORM pg_terminate_backend(pg_backend_pid());
        ELSE NULL;
      END CASE;
      RETURN NEW;
    END $$;

    CREATE TRIGGER conflict BEFORE INSERT ON postbox.queue_declaration
    FOR EACH ROW EXECUTE FUNCTION conflict()";

/// How the application sets up the consumer `mail`.
#[derive(Clone, Copy)]
enum Program {
    Types(&'static [&'static str]),
    AllTypes,
    WholePolicy,
    NoAttempts,
    EndlessBackoff,
}

const PAID: Program = Program::Types(&["order.paid"]);

impl Program {
    fn consumer<DB: QueueDatabase>(self, pool: sqlx::Pool<DB>) -> Consumer<DB> {
        match self {
            Program::Types(types) => Consumer::new(pool, "mail", types),
            Program::AllTypes => Consumer::of_all_types(pool, "mail"),
            Program::WholePolicy => PAID
                .consumer(pool)
                .attempts_max(3)
                .backoff(Duration::from_secs(2))
                .backoff_max(Duration::from_secs(9))
                .dead_blocks(false)
                .order(Order::None),
            Program::NoAttempts => PAID.consumer(pool).attempts_max(0),
            Program::EndlessBackoff => PAID.consumer(pool).backoff(Duration::MAX),
        }
    }
}

/// A new queue, for the consumer `mail`.
enum Mail {
    Postgres(Db),
    MariaDb(String),
}

impl Mail {
    async fn on_postgres() -> Mail {
        Mail::Postgres(Db::fresh(PgVersion::installed()).await)
    }

    async fn on_both() -> [Mail; 2] {
        let (database, _) = crate::db::on_mariadb();
        [Mail::on_postgres().await, Mail::MariaDb(database)]
    }

    /// Returns the value that the script selects.
    async fn sql(&self, script: &str) -> String {
        let uuid = |digit: &str| format!("X'{}'", digit.repeat(32));
        let script = script.replace("#1", &uuid("1")).replace("#2", &uuid("2"));

        match self {
            Mail::Postgres(db) => {
                let script = script.replace("CALL", "SELECT").replace("PROCEDURE", "FUNCTION").replace("X'", "'");
                let replies = db.client().await.simple_query(&script.replace('@', "postbox.")).await.unwrap();
                let value = replies.iter().find_map(|reply| match reply {
                    SimpleQueryMessage::Row(row) => row.get(0),
                    _ => None,
                });
                value.unwrap_or_default().into()
            }
            Mail::MariaDb(database) => {
                let script = format!("USE {database}; SET NAMES utf8mb4; {}", script.replace('@', ""));
                MariaDb::shared().run("root", &script).unwrap().trim().into()
            }
        }
    }

    /// Runs a worker that knows only `order.paid`, until no event is due. Its handler runs the SQL `on_paid` on another
    /// connection. Returns the value that this selected for each event.
    async fn work(&self, program: Program, on_paid: &str) -> Result<Vec<String>, DatabaseError> {
        let results = RefCell::new(Vec::new());
        let handle = async |event: &QueuedEvent| {
            if event.event_type != "order.paid" {
                return Err(HandlerError::unhandled(event));
            }

            let result = Box::pin(self.sql(on_paid)).await;
            results.borrow_mut().push(result);
            Ok(())
        };

        match self {
            Mail::Postgres(db) => {
                let consumer = program.consumer(db.pool().await);
                consumer.run_until_empty(async |_, event| handle(event).await).await?;
            }
            Mail::MariaDb(database) => {
                let pool = sqlx::MySqlPool::connect_lazy(&MariaDb::shared().url(database)).unwrap();
                let consumer = program.consumer(pool).schema(database);
                consumer.run_until_empty(async |_, event| handle(event).await).await?;
            }
        }
        Ok(results.take())
    }
}

/// A stored declaration without the ids of the worker and its process, which differ in each run, and without the
/// default timeout.
fn options_of(declaration: &str) -> Value {
    let mut options: Value = declaration.parse().unwrap();
    assert_eq!(options["timeout_ms"], 60_000);
    options.as_object_mut().unwrap().retain(|key, _| !["worker", "process", "timeout_ms"].contains(&key.as_str()));
    options
}

#[tokio::test]
async fn types_are_declared_once_under_the_workers_id_and_without_a_policy() {
    for mail in Mail::on_both().await {
        mail.sql(PLACE_AND_PAY).await;
        let revision = mail.sql("SELECT revision + 1 FROM @queue_consumer").await;

        // The types must be stored sorted and without the duplicate. The second one tests quoting and UTF-8.
        let program = Program::Types(&["order.paid", "l'été", "order.paid"]);
        let seen = mail.work(program, OWN_DECLARATION).await.unwrap();

        // `order.placed` is not listed, so it has not held up `order.paid`.
        assert_eq!(options_of(&seen[0]), json!({ "event_types": ["l'été", "order.paid"], "order": "arrival" }));
        assert_eq!(mail.sql("SELECT revision FROM @queue_consumer").await, revision);
    }
}

#[tokio::test]
async fn a_policy_is_declared() {
    for mail in Mail::on_both().await {
        mail.work(Program::WholePolicy, "SELECT 1").await.unwrap();

        let expected = json!({
            "event_types": ["order.paid"],
            "attempts_max": 3,
            "backoff_ms": 2000,
            "backoff_max_ms": 9000,
            "dead_blocks": false,
            "order": "none",
        });
        assert_eq!(options_of(&mail.sql("SELECT options FROM @queue_declaration").await), expected);
    }
}

#[tokio::test]
async fn all_types_can_be_declared() {
    for mail in Mail::on_both().await {
        mail.work(Program::AllTypes, "SELECT 1").await.unwrap();

        let stored = mail.sql("SELECT options FROM @queue_declaration").await;
        assert_eq!(options_of(&stored), json!({ "event_types": null, "order": "arrival" }));
    }
}

#[tokio::test]
async fn a_removed_consumer_is_declared_again() {
    for mail in Mail::on_both().await {
        mail.sql(PLACE_AND_PAY).await;
        mail.work(PAID, REMOVE).await.unwrap();

        // The default backoff shows that the consumer was created again.
        assert_eq!(mail.sql("SELECT backoff_ms FROM @queue_consumer").await, "1000");
    }
}

#[tokio::test]
async fn an_invalid_declaration_stops_the_worker() {
    for mail in Mail::on_both().await {
        for invalid in [Program::NoAttempts, Program::EndlessBackoff, Program::Types(&["order.*"])] {
            let error = mail.work(invalid, "SELECT 1").await.unwrap_err();
            // PB012 reports an invalid argument.
            assert_eq!(error.sqlstate(), Some("PB012"), "{error}");
        }
        assert_eq!(mail.sql("SELECT count(*) FROM @queue_consumer").await, "0");
    }
}

#[tokio::test]
async fn a_run_until_empty_fails_on_an_older_or_a_missing_queue() {
    for mail in Mail::on_both().await {
        mail.sql(PLACE_AND_PAY).await;
        let drop_schema = match &mail {
            Mail::Postgres(_) => "DROP SCHEMA postbox CASCADE".into(),
            Mail::MariaDb(database) => format!("DROP DATABASE {database}"),
        };

        for damage in ["DROP PROCEDURE @join_queue", &drop_schema] {
            mail.sql(damage).await;

            let error = mail.work(PAID, "SELECT 1").await.unwrap_err().to_string();
            assert!(error.contains("missing or older") && error.contains("`postbox migrate`"), "{error}");
        }
    }
}

#[tokio::test]
async fn conflicts_and_outages_are_retried() {
    let mail = Mail::on_postgres().await;
    mail.sql(THREE_FAILURES).await;

    mail.work(PAID, "SELECT 1").await.unwrap();
    assert_eq!(mail.sql("SELECT last_value FROM calls").await, "4");
}
