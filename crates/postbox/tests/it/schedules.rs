//! A schedule is stored and removed in the caller's transaction.

use crate::db::Db;
use postbox::Schedule;
use postbox_testkit::services::{MariaDb, PgVersion};

const STORED: &str =
    "SELECT rtrim(CAST(concat_ws('|', name, cron, event_type, payload, zone) AS char(100))) FROM schedule";

fn nightly() -> Schedule {
    Schedule::new("report", "0 3 * * *", "report.due").zone("Europe/Berlin").json_text("[1]")
}

/// The same steps on both databases, whose transactions have no common trait.
macro_rules! store_and_remove {
    ($pool:expr, $outbox:expr) => {
        let stored = async || sqlx::query_scalar::<_, String>(STORED).fetch_all(&$pool).await.unwrap();

        let mut tx = $pool.begin().await.unwrap();
        $outbox.store_schedule(&mut tx, &nightly()).await.unwrap();
        let invalid = $outbox.store_schedule(&mut tx, &Schedule::new("report", "nightly", "report.due")).await;
        assert_eq!(invalid.unwrap_err().sqlstate(), Some("PB012"));
        tx.rollback().await.unwrap();
        assert_eq!(stored().await, [""; 0]);

        let mut tx = $pool.begin().await.unwrap();
        $outbox.store_schedule(&mut tx, &nightly()).await.unwrap();
        $outbox.store_schedule(&mut tx, &Schedule::new("old", "@daily", "old.due")).await.unwrap();
        $outbox.remove_schedule(&mut tx, "old").await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(stored().await, ["report|0 3 * * *|report.due|[1]|Europe/Berlin"]);
    };
}

#[tokio::test]
async fn on_postgres() {
    let db = Db::fresh(PgVersion::installed()).await;
    let pool = db.pool().await;
    sqlx::raw_sql("CREATE VIEW schedule AS TABLE postbox.schedule").execute(&pool).await.unwrap();

    store_and_remove!(pool, postbox::Outbox::default());
}

#[tokio::test]
async fn on_mysql() {
    let server = MariaDb::shared();
    let database = server.create_database();
    let script = String::from_iter(postbox::schema::MYSQL[2].steps.iter().map(|step| step.mysql(&database)));
    server.run("root", &script).unwrap();

    let pool = sqlx::MySqlPool::connect(&server.url(&database)).await.unwrap();
    store_and_remove!(pool, postbox::mysql::Outbox::new(&database));
}
