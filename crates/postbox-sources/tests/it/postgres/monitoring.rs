//! What tells of the tables while a relay runs.

use super::{Db, WEEK, client, until};
use crate::admin_operations;
use postbox_sources::postgres::migrate;
use postbox_testkit::services::{PgVersion, Postgres};

/// People make a server read-only before they move to another one; it goes on answering.
#[tokio::test]
async fn who_watches_follows_to_the_new_primary_while_the_old_one_answers() {
    let servers = [Postgres::start(PgVersion::installed()).unwrap(), Postgres::start(PgVersion::installed()).unwrap()];
    let urls = servers.each_ref().map(|server| server.url("postgres"));
    for (url, stream) in urls.iter().zip(["old", "new"]) {
        let db = Db { url: url.clone(), client: client(url).await };
        migrate::migrate(&mut client(url).await, "postbox", WEEK).await.unwrap();
        db.sql(&format!("INSERT INTO postbox.lease (stream, shard) VALUES ('{stream}', 0)")).await;
    }
    let (old, new) = (urls[0].strip_suffix("/postgres").unwrap(), urls[1].split('@').nth(1).unwrap());
    let mut watcher = admin_operations::admin_of(&format!("{old},{new}?target_session_attrs=read-write")).watcher();
    assert_eq!(watcher.status().await.unwrap()[0].stream, "old");
    servers[0].execute("postgres", "ALTER SYSTEM SET default_transaction_read_only = on").unwrap();
    servers[0].execute("postgres", "SELECT pg_reload_conf()").unwrap();
    let watcher = tokio::sync::Mutex::new(watcher);
    until("it looks at the new one", async || watcher.lock().await.status().await.unwrap()[0].stream == "new").await;
}
