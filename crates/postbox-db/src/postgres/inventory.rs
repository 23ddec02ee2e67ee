//! Finds the missing objects of the parts besides the outbox, and their sequences that a logical copy has left behind.
//!
//! A part is a separately installed piece of the schema, such as the inbox or the queue. Logical replication copies
//! rows but not sequence values, so a copy would issue ids that are already in use.

use crate::admin::Finding;
use crate::definition::Product;
use crate::dialect::Dialect;
use crate::postgres::{catalog, migrate};
use crate::queue_faults;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::session::{Session, connect_admin};
use postbox_postgres::internal::url::PostgresUrl;
use tokio_postgres::types::Type;

const ACTION: &str = "compare the sequences with their tables";
/// The tables whose column `id` has a sequence.
const NUMBERED: [&str; 2] = ["queue_operation", "audit"];

/// How a table's sequence compares with its ids.
enum Sequence {
    /// Ahead of all ids, or not installed.
    Current,
    /// Below this id.
    Behind(i64),
    /// The role may not read it.
    Hidden,
}

/// One finding for each damaged part, and one if the sequence of the queue is behind.
pub async fn problems(url: &PostgresUrl, schema: &str) -> Result<Vec<Finding>, SourceError> {
    let session = connect_admin(url).await?;
    let mut problems = Vec::new();

    for part in Product::Postgres.parts().filter(|part| part.name != "outbox") {
        let version = migrate::recorded_version(&session, schema, part).await?;
        problems.extend(catalog::damage(&session, schema, part, version).await?.finding());
    }

    // The audit trail is left out, because it can be too large to scan.
    if let Sequence::Behind(_) = sequence(&session, schema, "queue_operation").await? {
        let what = "the sequence of table queue_operation is behind its ids, as after logical replication".into();
        problems.push(Finding::failed(what).with_remedy("run `postbox rebase`".into()));
    }
    Ok(problems)
}

/// Whether a repair has nothing to do. Unlike the repair, this does not need the tables' owner.
pub async fn is_intact(url: &PostgresUrl, schema: &str) -> Result<bool, SourceError> {
    if !problems(url, schema).await?.is_empty() {
        return Ok(false);
    }

    let session = connect_admin(url).await?;
    let schema = quote(schema);
    let action = "check the queue's tables";

    let test_privilege = "SELECT has_table_privilege(to_regclass($1 || '.queue_lease'), 'SELECT') IS TRUE";
    let values = [(&schema as _, Type::TEXT)];
    let sees_queue: bool =
        with_timeout(STATEMENT_TIMEOUT, action, session.query_typed_one(test_privilege, &values)).await?.get(0);
    if !sees_queue {
        return Ok(true);
    }

    let find_faults = queue_faults::any_sql(Dialect::Postgres, &schema);
    Ok(with_timeout(STATEMENT_TIMEOUT, action, session.query_typed(&find_faults, &[])).await?.is_empty())
}

/// Moves each sequence that is behind past its ids. Returns one line per change.
pub async fn advance_sequences(url: &PostgresUrl, schema: &str) -> Result<Vec<String>, SourceError> {
    let session = connect_admin(url).await?;
    let mut changes = Vec::new();

    for table in NUMBERED {
        match sequence(&session, schema, table).await? {
            Sequence::Current => {}
            Sequence::Hidden => {
                changes.push(format!("skipped the sequence of table {table}, which only its owner can read"))
            }
            Sequence::Behind(id) => {
                set_sequence(&session, schema, table, id).await?;
                changes.push(format!("moved the sequence of table {table} past its ids"));
            }
        }
    }
    Ok(changes)
}

async fn set_sequence(session: &Session, schema: &str, table: &str, id: i64) -> Result<(), SourceError> {
    let name = format!("{}.{table}_id_seq", quote(schema));
    let values = [(&name as _, Type::TEXT), (&id as _, Type::INT8)];

    let set =
        with_timeout(STATEMENT_TIMEOUT, "set a sequence", session.query_typed("SELECT setval($1, $2)", &values)).await;
    set.map(drop).map_err(|error| refused(format!("{}; hint: connect as the tables' owner", error.problem())))
}

async fn sequence(session: &Session, schema: &str, table: &str) -> Result<Sequence, SourceError> {
    let name = format!("{}.{table}", quote(schema));
    let test_privileges = "SELECT has_table_privilege(to_regclass($1), 'SELECT')
           AND has_sequence_privilege(to_regclass($1 || '_id_seq'), 'SELECT')";
    let may_read: Option<bool> =
        with_timeout(STATEMENT_TIMEOUT, ACTION, session.query_typed_one(test_privileges, &[(&name, Type::TEXT)]))
            .await?
            .get(0);
    // The result is `NULL` if the table or its sequence does not exist.
    match may_read {
        None => return Ok(Sequence::Current),
        Some(false) => return Ok(Sequence::Hidden),
        Some(true) => {}
    }

    // `last_value + is_called::int` is the next value that the sequence would issue.
    let find_id_ahead = format!(
        "SELECT max(id)
         FROM {name}
         WHERE id >= (SELECT last_value + is_called::int FROM {name}_id_seq)"
    );
    let highest: Option<i64> =
        with_timeout(STATEMENT_TIMEOUT, ACTION, session.query_typed_one(&find_id_ahead, &[])).await?.get(0);
    Ok(highest.map_or(Sequence::Current, Sequence::Behind))
}
