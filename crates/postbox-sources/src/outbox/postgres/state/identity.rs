//! Checks that the stored cursor belongs to this database. Every settling connection does so before it takes a lease.
//!
//! A cursor consists of transaction ids, which are valid only in the cluster and database that wrote it. After a
//! restore, a copy or a failover that lost transactions, the cursor would skip or resend events. This module only
//! detects the problem. An operator fixes it with `postbox rebase`, or with `postbox reset-copy` in staging. The SQL
//! function `queue_is_copy` makes the same comparison for workers.

use super::cursor::newest_cursors_sql;
use crate::admin::copies::COPY_HINT;
use crate::outbox::postgres::schema::layout::{self, sequence_value_sql};
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, failed, refused, with_timeout};
use postbox_postgres::internal::session::{Session, connect_admin};
use tokio_postgres::error::SqlState;

/// Identifies the cluster, the database and the partition generation. Every cursor row stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The cluster's system identifier, or 0 if the role may not read it.
    pub(crate) system_id: i64,
    /// The database's oid, which differs in a copy within the same cluster.
    pub(crate) database: u32,
    /// The generation of partitions, which increases when the outbox is rebased onto another cluster. Each has six, so
    /// `bin >= 6 * generation` selects the events of the current one. See `schema::layout`.
    pub(crate) generation: i16,
}

/// The identity in the newest cursor row of any stream, and whether that cursor is ahead of the server.
struct StoredIdentity {
    system_id: i64,
    database: u32,
    ahead: bool,
}

impl StoredIdentity {
    fn is_of_other_cluster(&self, system_id: i64) -> bool {
        self.system_id != system_id && self.system_id != 0 && system_id != 0
    }
}

/// Whether the stored transaction ids are valid on this server.
pub(crate) enum Verdict {
    Trusted(Identity),
    /// The cursor or the events come from another database or point in time. Holds the explanation for the operator.
    NeedsRebase(String),
}

/// Returns the identity of the connected database, if the stored cursor and events belong to it.
///
/// # Errors
/// `Refused`, with the reason and a hint, if a check fails.
pub(crate) async fn verify_identity(session: &Session, schema: &str) -> Result<Identity, SourceError> {
    match inspect(session, schema).await? {
        Verdict::Trusted(identity) => Ok(identity),
        Verdict::NeedsRebase(reason) => Err(refused(reason)),
    }
}

/// Runs the checks of [`verify_identity`].
///
/// # Errors
/// `Refused` for a defect that a rebase does not fix.
pub(crate) async fn inspect(session: &Session, schema: &str) -> Result<Verdict, SourceError> {
    let generation = layout::verify(session, schema).await?;
    let (identity, datname) = current_identity(session).await?;

    if let Some(reason) = foreign_cursor(session, schema, identity, &datname).await? {
        return Ok(Verdict::NeedsRebase(format!("the cursor of schema {schema} cannot be trusted: {reason}")));
    }
    inspect_ids(session, schema, Identity { generation, ..identity }).await
}

/// Why the cursor does not belong to this database, if it does not. `datname` is the database's name, for the message.
pub(crate) async fn foreign_cursor(
    session: &Session,
    schema: &str,
    current: Identity,
    datname: &str,
) -> Result<Option<String>, SourceError> {
    let stored = stored_identity(session, schema).await?;
    Ok(stored.and_then(|stored| mismatch_reason(&stored, current.system_id, current.database, datname)))
}

/// Whether the cursor was written in another database. One that is only ahead may be the original's, after a failover.
pub(crate) async fn is_copy(url: &str, schema: &str) -> Result<bool, SourceError> {
    let session = connect_admin(url).await?;
    let (current, _) = current_identity(&session).await?;

    let stored = stored_identity(&session, schema).await?;
    Ok(stored
        .is_some_and(|stored| stored.is_of_other_cluster(current.system_id) || stored.database != current.database))
}

async fn stored_identity(session: &Session, schema: &str) -> Result<Option<StoredIdentity>, SourceError> {
    let schema = quote(schema);
    let newest_cursor = format!(
        "SELECT system_id, database, pg_snapshot_xmax(since) > pg_snapshot_xmax(pg_current_snapshot())
         FROM {schema}.cursor
         ORDER BY seq DESC
         LIMIT 1"
    );

    let row = with_timeout(STATEMENT_TIMEOUT, "read the cursor", session.query_opt(&newest_cursor, &[])).await?;
    Ok(row.map(|row| StoredIdentity { system_id: row.get(0), database: row.get(1), ahead: row.get(2) }))
}

/// Returns the identity of the connected database, with generation 0, and the database's name.
pub(crate) async fn current_identity(session: &Session) -> Result<(Identity, String), SourceError> {
    let this_database = "SELECT oid, datname::text
        FROM pg_database
        WHERE datname = current_database()";

    let row = with_timeout(STATEMENT_TIMEOUT, "read the database's oid", session.query_one(this_database, &[])).await?;
    let database = row.get(0);
    let datname = row.get(1);

    let system_id = system_id(session).await?;
    Ok((Identity { system_id, database, generation: 0 }, datname))
}

/// Reads the cluster's system identifier. Returns 0 if the role may not read it.
async fn system_id(session: &Session) -> Result<i64, SourceError> {
    match session.query_one("SELECT system_identifier FROM pg_control_system()", &[]).await {
        Ok(row) => Ok(row.get(0)),
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(0),
        Err(error) => Err(failed("read the cluster's identifier", error)),
    }
}

const ALL_WAIT: &str = "nothing is lost while the relays wait, as do the workers of an up-to-date queue in this schema";

/// Explains to the operator why the stored identity is not that of this database, if it is not.
fn mismatch_reason(stored: &StoredIdentity, system_id: i64, database: u32, datname: &str) -> Option<String> {
    if stored.is_of_other_cluster(system_id) {
        return Some(format!(
            "its transaction ids belong to cluster {}, but this is cluster {system_id} (after a restored dump, a \
             logical copy or pg_upgrade); {ALL_WAIT}; hint: {COPY_HINT}",
            stored.system_id
        ));
    }

    if stored.database != database {
        return Some(format!(
            "database {datname} is a copy of another database in this cluster, so pending events would be sent \
             twice; {ALL_WAIT}; hint: {COPY_HINT}"
        ));
    }

    stored.ahead.then(|| {
        format!(
            "it is ahead of the server's transaction ids, because the server was restored to an earlier time or \
             lost transactions in a failover; {ALL_WAIT}; hint: run `postbox rebase`"
        )
    })
}

/// The transaction ids and event ids must be this cluster's, and the sequence must be ahead of every id in use.
async fn inspect_ids(session: &Session, schema: &str, identity: Identity) -> Result<Verdict, SourceError> {
    let name = quote(schema);
    let generation = identity.generation;
    let newest_cursors = newest_cursors_sql(schema);
    let sequence_value = sequence_value_sql(&name);
    // Selects a transaction id of an event that this server has not reached yet, the greatest id in use, and the
    // sequence's value. A cursor's `id_floor` is an earlier value of the sequence, so it counts as in use.
    let read_ids = format!(
        "SELECT
           (SELECT txid::text
            FROM {name}.outbox
            WHERE bin >= 6 * {generation} AND txid >= pg_snapshot_xmax(pg_current_snapshot())
            ORDER BY txid, id
            LIMIT 1),
           greatest(
             (SELECT id FROM {name}.outbox ORDER BY id DESC LIMIT 1),
             (SELECT max(id_floor) FROM ({newest_cursors}) c),
             0
           ),
           {sequence_value}"
    );

    let row = with_timeout(STATEMENT_TIMEOUT, "check the outbox's ids", session.query_one(&read_ids, &[])).await?;
    let future_txid: Option<String> = row.get(0);
    let used: i64 = row.get(1);
    let sequence_value: i64 = row.get(2);

    if let Some(txid) = future_txid {
        return Ok(Verdict::NeedsRebase(format!(
            "the outbox of schema {schema} has rows from another cluster: this server has not reached their \
             transaction id {txid}; nothing is lost while the relays wait; hint: {COPY_HINT}"
        )));
    }

    if used > sequence_value {
        return Err(refused(format!(
            "the outbox has used id {used}, which is beyond its sequence {name}.outbox_id_seq (at {sequence_value}): \
             the sequence was moved back by RESTART or setval, or a writer set the column id; \
             hint: run `postbox repair`"
        )));
    }
    Ok(Verdict::Trusted(identity))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_for_mistrust_names_the_remedy() {
        let stored = |system_id, database, ahead| StoredIdentity { system_id, database, ahead };
        assert_eq!(mismatch_reason(&stored(7, 5, false), 7, 5, "shop"), None);
        assert_eq!(
            mismatch_reason(&stored(0, 5, false), 7, 5, "shop"),
            None,
            "an unknown system identifier is accepted"
        );
        for (row, word) in
            [(stored(8, 5, false), "cluster 8"), (stored(7, 6, false), "copy"), (stored(7, 5, true), "ahead")]
        {
            let reason = mismatch_reason(&row, 7, 5, "shop").unwrap();
            assert!(reason.contains(word) && reason.contains("postbox rebase"), "{reason}");
        }
    }
}
