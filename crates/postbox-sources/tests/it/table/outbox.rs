//! What the source suite cannot cover for an outbox table: late commits, order by sequence number, and large backlogs.

use super::{Db, payloads, publish};
use postbox_sources::table::TableKind;
use postbox_testkit::services::PgVersion;

macro_rules! on_both_servers {
    ($($name:ident)*) => { $(
        mod $name {
            #[tokio::test]
            async fn postgres() {
                super::$name(super::Db::postgres(super::PgVersion::installed())).await;
            }

            #[cfg(feature = "mysql")]
            #[tokio::test]
            async fn mysql() {
                super::$name(super::Db::mysql()).await;
            }
        }
    )* };
}

on_both_servers! {
    a_late_commit_is_neither_lost_nor_waited_for
    sequence_numbers_decide_the_order_beyond_one_list
    large_rows_after_small_ones_stay_within_a_page
}

/// A query of the numbers 0 to 99,999 as the column `n`, which both servers accept.
fn numbers() -> String {
    let digits = Vec::from_iter((0..10).map(|digit| format!("SELECT {digit} AS d"))).join(" UNION ALL ");
    let tables = Vec::from_iter((0..5).map(|place| format!("({digits}) p{place}"))).join(", ");
    format!("(SELECT p0.d + 10 * p1.d + 100 * p2.d + 1000 * p3.d + 10000 * p4.d AS n FROM {tables}) numbers")
}

/// The rows are deleted, because MariaDB can make a DELETE wait for an unrelated, uncommitted row.
async fn a_late_commit_is_neither_lost_nor_waited_for(db: Db) {
    db.sql("CREATE TABLE outbox (id serial PRIMARY KEY, payload text)").await;
    db.migrated(TableKind::Outbox, "outbox").await;
    let mut options = postbox_sources::table::TableOptions::new("outbox");
    options.done = Some("delete".into());

    let mut late = db.client().await;
    late.run("BEGIN; INSERT INTO outbox (payload) VALUES ('late')").await;
    db.sql(&format!("INSERT INTO outbox (payload) SELECT 'early' FROM {} WHERE n < 500", numbers())).await;

    let source = db.acquired(&db.table(TableKind::Outbox, options)).await;
    assert_eq!(payloads(&publish(&source, 500).await), ["early"; 500]);

    late.run("COMMIT").await;
    assert_eq!(payloads(&publish(&source, 1).await), ["late"]);
}

/// Each aggregate's first event has the newest timestamp, so a list of the oldest rows lacks it.
async fn sequence_numbers_decide_the_order_beyond_one_list(db: Db) {
    const AGGREGATES: usize = 8_000;
    db.sql(&format!(
        "CREATE TABLE outbox (id varchar(20) PRIMARY KEY, aggregate_id int, aggregate_sequence int, payload text,
           created_at timestamp NULL, published_at timestamp NULL);
         INSERT INTO outbox SELECT concat('e', n), n % {AGGREGATES}, floor(n / {AGGREGATES}), '{{}}',
           CASE WHEN n < {AGGREGATES} THEN timestamp '2026-01-02 00:00:00' ELSE timestamp '2026-01-01 00:00:00' END, NULL
         FROM {} WHERE n < 4 * {AGGREGATES}",
        numbers()
    ))
    .await;

    let (table, admin) = db.migrated(TableKind::Outbox, "outbox").await;
    let mut next = [0; AGGREGATES];
    for claimed in publish(&db.acquired(&table).await, 4 * AGGREGATES).await {
        let expected = &mut next[claimed.event.aggregate_id().parse::<usize>().unwrap()];
        assert_eq!(claimed.event.aggregate_seq(), Some(*expected), "{:?}", claimed.event);
        *expected += 1;
    }

    assert_eq!((next, admin.status().await.unwrap()[0].pending), ([4; AGGREGATES], 0));
}

async fn large_rows_after_small_ones_stay_within_a_page(db: Db) {
    let text = if db.location.is_mysql() { "longtext" } else { "text" };
    db.sql(&format!(
        "CREATE TABLE outbox (id serial PRIMARY KEY, payload {text}, sent boolean NOT NULL DEFAULT false);
         INSERT INTO outbox (payload)
         SELECT repeat('x', CASE WHEN n < 1000 THEN 1 ELSE 1000000 END)
         FROM {}
         WHERE n < 1030
         ORDER BY n",
        numbers()
    ))
    .await;

    let (table, admin) = db.migrated(TableKind::Outbox, "outbox").await;
    let source = db.acquired(&table).await;
    let mut sizes = Vec::new();
    while sizes.len() < 1030 {
        sizes.extend(payloads(&publish(&source, 1).await).iter().map(String::len));
        // A page is marked only once all of it is published, so a huge page would leave published rows pending.
        assert_eq!(admin.status().await.unwrap()[0].pending, 1030 - sizes.len() as u64);
    }

    assert_eq!(sizes, [vec![1; 1000], vec![1_000_000; 30]].concat());
}

/// A starting relay marks the oldest rows and rolls back. The engine changes just before that, while it lists them.
#[cfg(feature = "mysql")]
#[tokio::test]
async fn a_mysql_table_changed_to_myisam_at_start_keeps_its_rows_pending() {
    use crate::postgres::until;
    use postbox_engine::Source;

    let db = Db::mysql();
    db.sql("CREATE TABLE outbox (id serial PRIMARY KEY, payload text, published_at datetime)").await;
    db.migrated(TableKind::Outbox, "outbox").await;
    db.sql("INSERT INTO outbox (payload) VALUES ('1')").await;

    let waits = async |condition: &str| {
        let sessions = format!("information_schema.processlist WHERE db = database() AND {condition}");
        until(condition, async || db.has_row(&sessions).await).await;
    };

    let mut gate = db.client().await;
    gate.run("DO get_lock(database(), 0)").await;
    let mut options = postbox_sources::table::TableOptions::new("outbox");
    options.pending = Some("published_at IS NULL AND get_lock(database(), 600)".into());
    let source = super::source(&db.table(TableKind::Outbox, options), &db.config());

    let is_released = std::cell::Cell::new(false);
    let alter = async {
        waits("state = 'User lock' AND info LIKE '%postbox_key%'").await;
        db.sql("ALTER TABLE outbox ENGINE = MyISAM").await;
    };
    let release = async {
        waits("state LIKE '%metadata lock'").await;
        is_released.set(true);
        gate.run("DO release_lock(database())").await;
    };
    let start = async {
        let outcome = source.acquire().await;
        assert!(is_released.get(), "the source did not list the rows: {outcome:?}");
    };
    tokio::join!(start, alter, release);

    assert!(db.has_row("outbox WHERE published_at IS NULL").await);
}
