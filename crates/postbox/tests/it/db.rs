//! Test fixture: a fresh PostgreSQL database with the full schema, and tokio-postgres and sqlx connections to it.

use postbox::schema::POSTGRES;
use postbox_testkit::services::{PgVersion, Postgres};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio_postgres::{AsyncMessage, Client, NoTls, Notification};

pub(crate) struct Db {
    pub(crate) url: String,
}

impl Db {
    pub(crate) async fn fresh(version: PgVersion) -> Db {
        Db::fresh_with(version, "").await
    }

    /// `clauses` follows the name in CREATE DATABASE.
    pub(crate) async fn fresh_with(version: PgVersion, clauses: &str) -> Db {
        let db = Db { url: Postgres::shared(version).create_database_with(clauses) };
        db.install().await;
        db
    }

    pub(crate) async fn install(&self) {
        let client = self.client().await;
        client.batch_execute("CREATE SCHEMA postbox").await.expect("the schema is made");
        for step in POSTGRES.iter().flat_map(|part| part.steps) {
            client.batch_execute(&step.sql("postbox")).await.expect("the step is applied");
        }
    }

    pub(crate) async fn client(&self) -> Client {
        self.listener().await.0
    }

    /// A connection, and the notifications that it gets.
    pub(crate) async fn listener(&self) -> (Client, UnboundedReceiver<Notification>) {
        let (client, mut connection) = tokio_postgres::connect(&self.url, NoTls).await.expect("connects");

        let (sender, receiver) = unbounded_channel();
        tokio::spawn(async move {
            while let Some(Ok(message)) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
                if let AsyncMessage::Notification(notification) = message {
                    let _ = sender.send(notification);
                }
            }
        });
        (client, receiver)
    }

    pub(crate) async fn pool(&self) -> sqlx::PgPool {
        sqlx::PgPool::connect(&self.url).await.expect("connects")
    }

    /// The event types in the outbox, in id order.
    pub(crate) async fn event_types(&self) -> Vec<String> {
        let rows = self.client().await.query("SELECT event_type FROM postbox.outbox ORDER BY id", &[]).await;
        rows.expect("the outbox is read").iter().map(|row| row.get(0)).collect()
    }
}

/// Creates a MariaDB database with the full schema, and returns its name and its URL.
#[cfg(feature = "server-tests")]
pub(crate) fn on_mariadb() -> (String, String) {
    let server = postbox_testkit::services::MariaDb::shared();
    let database = server.create_database();
    for step in postbox::schema::MYSQL.iter().flat_map(|part| part.steps) {
        server.run("root", &step.mysql(&database)).expect("the step is applied");
    }

    let url = server.url(&database);
    (database, url)
}

/// Polls a query until it returns true, for at most a minute.
pub(crate) async fn wait_for(client: &Client, condition: &str) {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let row = client.query_one(condition, &[]).await.expect("the query succeeds");
        if row.get::<_, bool>(0) {
            return;
        }
        assert!(Instant::now() < deadline, "never true: {condition}");
        postbox_testkit::poll_pause().await;
    }
}
