//! Whether the cursor may be trusted. It counts transactions of one cluster, in one database; on a restored dump, a copy
//! or a server that lost its tail it would skip events or send them again. Looked at on each connection that settles,
//! before any lease is taken. It never mends anything: an operator does, by `postbox rebase`.

use crate::postgres::connect::Session;
use crate::postgres::error::{STATEMENT_TIMEOUT, refused, within};
use crate::postgres::sql::{drawn, quoted};
use crate::postgres::{ids, layout};
use postbox_engine::SourceError;
use tokio_postgres::error::SqlState;

/// Where we are: stored in each cursor row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The cluster's; zero where the server refuses to tell.
    pub(crate) system_id: i64,
    pub(crate) database: u32,
    /// Of the bins; raised when the outbox goes on in another cluster.
    pub(crate) generation: i16,
}

/// Reads the generation of bins that is written now: six tables each, and one for what is kept.
pub(crate) fn generation(schema: &str) -> String {
    let outbox = format!("{}.outbox", quoted(schema)).replace('\'', "''");
    format!("SELECT (count(*) / 6 - 1)::smallint FROM pg_inherits WHERE inhparent = '{outbox}'::regclass")
}

/// What the newest cursor row of any stream says.
struct Stored {
    system_id: i64,
    database: u32,
    ahead: bool,
}

/// # Errors
/// `Refused`, with the reason and the remedy, when one of the checks fails.
pub(crate) async fn examine(session: &Session, schema: &str) -> Result<Identity, SourceError> {
    let generation = layout::verify(session, schema).await?;
    let (identity, datname) = here(session).await?;
    if let Some(why) = foreign_cursor(session, schema, identity, &datname).await? {
        return Err(refused(format!("the cursor of schema {schema} cannot be trusted: {why}")));
    }
    numbers(session, schema, generation).await?;
    Ok(Identity { generation, ..identity })
}

/// Why the cursor does not belong to this database, if it does not.
pub(super) async fn foreign_cursor(
    session: &Session,
    schema: &str,
    here: Identity,
    datname: &str,
) -> Result<Option<String>, SourceError> {
    let name = quoted(schema);
    let sql = format!(
        "SELECT system_id, database, pg_snapshot_xmax(since) > pg_snapshot_xmax(pg_current_snapshot()) \
         FROM {name}.cursor ORDER BY seq DESC LIMIT 1"
    );
    let row = within(STATEMENT_TIMEOUT, "read the cursor", session.query_opt(&sql, &[])).await?;
    let stored = row.map(|r| Stored { system_id: r.get(0), database: r.get(1), ahead: r.get(2) });
    Ok(stored.and_then(|s| mistrust(&s, here.system_id, here.database, datname)))
}

/// This cluster and this database, and its name; whatever any cursor says.
pub(crate) async fn here(session: &Session) -> Result<(Identity, String), SourceError> {
    let sql = "SELECT oid, datname::text FROM pg_database WHERE datname = current_database()";
    let row = within(STATEMENT_TIMEOUT, "read the database's oid", session.query_one(sql, &[])).await?;
    Ok((Identity { system_id: system_id(session).await?, database: row.get(0), generation: 0 }, row.get(1)))
}

async fn system_id(session: &Session) -> Result<i64, SourceError> {
    let answer = session.query_one("SELECT system_identifier FROM pg_control_system()", &[]);
    match answer.await {
        Ok(row) => Ok(row.get(0)),
        Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(0),
        Err(e) => Err(crate::postgres::error::failed("read the cluster's identifier", e)),
    }
}

/// The command that mends it.
pub(crate) const REMEDY: &str = "postbox rebase";
/// What mends it, in the words of every refusal here.
const MEND: &str =
    "Nothing is lost while relays stand still. If the outbox is to go on here: `postbox rebase`, as the tables' owner";

fn mistrust(stored: &Stored, system_id: i64, database: u32, datname: &str) -> Option<String> {
    if stored.system_id != system_id && stored.system_id != 0 && system_id != 0 {
        return Some(format!(
            "it was written in cluster {}, and this is cluster {system_id} (a restored dump, a logical copy, or an upgrade by pg_upgrade): \
             its transaction ids mean nothing here. {MEND}",
            stored.system_id
        ));
    }
    if stored.database != database {
        return Some(format!(
            "database {datname} is a copy of another one in this cluster, and waiting events would be sent a second time. \
             {MEND}"
        ));
    }
    stored.ahead.then(|| {
        format!(
            "it is ahead of the server's transaction ids: the server was restored to an earlier time or lost its tail in a promotion. {MEND}"
        )
    })
}

/// The transaction ids and event ids must be this cluster's, and the sequence must be ahead of every id in use.
async fn numbers(session: &Session, schema: &str, generation: i16) -> Result<(), SourceError> {
    let name = quoted(schema);
    let sql = format!(
        "SELECT (SELECT txid::text FROM {name}.outbox WHERE bin >= 6 * {generation} AND txid >= pg_snapshot_xmax(pg_current_snapshot()) \
          ORDER BY txid, id LIMIT 1), \
         greatest((SELECT id FROM {name}.outbox ORDER BY id DESC LIMIT 1), (SELECT max(id_floor) FROM ({}) c), 0), {}",
        ids::newest_cursors(schema),
        drawn(&name)
    );
    let row = within(STATEMENT_TIMEOUT, "check the outbox's ids", session.query_one(&sql, &[])).await?;
    if let Some(txid) = row.get::<_, Option<String>>(0) {
        return Err(refused(format!(
            "the outbox of schema {schema} holds transaction {txid}, which this server has not begun yet: the rows come from another cluster. {MEND}"
        )));
    }
    let (used, drawn): (i64, i64) = (row.get(1), row.get(2));
    if used > drawn {
        return Err(refused(format!(
            "the outbox has used id {used}, which is beyond its sequence {name}.outbox_id_seq (at {drawn}): the sequence was \
             moved back by RESTART or setval, or a writer set the column id; hint: run `postbox repair`"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_for_mistrust_names_the_remedy() {
        let stored = |system_id, database, ahead| Stored { system_id, database, ahead };
        assert_eq!(mistrust(&stored(7, 5, false), 7, 5, "shop"), None);
        assert_eq!(mistrust(&stored(0, 5, false), 7, 5, "shop"), None, "a server that did not tell");
        for (row, word) in
            [(stored(8, 5, false), "cluster 8"), (stored(7, 6, false), "copy"), (stored(7, 5, true), "ahead")]
        {
            let why = mistrust(&row, 7, 5, "shop").unwrap();
            assert!(why.contains(word) && why.contains("postbox rebase"), "{why}");
        }
    }
}
