//! Follows the publication and the table's children while a stream runs, and decides which relations in the WAL hold
//! events. The server announces a relation again after each change that affects it, so the tracker looks at the catalog
//! before any affected row passes, and also at an interval.

use super::baseline::{Baseline, Doubt};
use super::keys;
use super::pgoutput::Relation;
use super::position::Lsn;
use super::publication::{Coverage, Publication};
use crate::db::sql::{Connection, join};
use crate::table::mapping::Mapping;
use postbox_engine::{SourceError, SourceErrorKind};
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct Tracker {
    pub(super) publication: Publication,
    /// See [`Coverage::membership`].
    pub(super) membership: String,
    /// Always has the current members. It is safe to store only while there is no problem.
    pub(super) baseline: Baseline,
    /// Why inserts may be missing. The stream then saves what the slot has, and stops.
    pub(super) problem: Option<String>,
    /// Set while the slot is read up to a known position, for which the baseline has all members.
    pub(super) is_fixed: bool,
}

/// Whether the inserts into a relation are events.
pub(super) enum Origin {
    Outbox,
    /// Only those that committed before this position.
    Former(Lsn),
    /// The catalog cannot tell any more. The text says why.
    Unknown(String),
    Other,
}

/// Why inserts are missing, or probably were. `membership` and `baseline` are what the stream has stored.
pub(crate) fn problem(
    publication: &Publication,
    now: Option<&Coverage>,
    membership: &str,
    baseline: Option<&Baseline>,
) -> Option<String> {
    let Some(now) = now else { return Some(format!("publication {} was dropped", publication.name)) };
    let defect = now.defects.first().map(|defect| &*defect.problem);
    let recreated = || format!("publication {} or its table was recreated", publication.name);
    let problem = defect.or_else(|| baseline?.new_filter(now)).map(Into::into);
    let is_recreated = now.membership != membership || baseline.is_some_and(|stored| stored.has_recreated_table(now));
    problem.or_else(|| is_recreated.then(recreated))
}

impl Tracker {
    /// Compares the catalog with the baseline.
    ///
    /// # Errors
    /// Besides those of the database: keys are reused, or a change needs an audit, which the next lease term begins with.
    pub(super) async fn refresh(
        &mut self,
        connection: &Connection,
        tables: &[Arc<Mapping>],
    ) -> Result<(), SourceError> {
        if self.is_fixed {
            return Ok(());
        }
        let now = self.publication.coverage(connection).await?;
        keys::require_unique(connection, tables, Some(&self.baseline)).await?;
        if self.problem.is_none() {
            self.problem = problem(&self.publication, now.as_ref(), &self.membership, Some(&self.baseline));
        }
        let Some(now) = now else { return Ok(()) };
        if let (None, Some(doubt)) = (&self.problem, self.baseline.doubt(&now)) {
            let newest = |table: &Arc<Mapping>| {
                format!("(SELECT 1 FROM {} WHERE {} LIMIT 1)", table.name, self.doubted_rows(&doubt, &now, table))
            };
            let sql = join(tables.iter().map(newest), " UNION ALL ");
            if doubt.looks_undone || !connection.query("find the newest rows", sql).await?.is_empty() {
                let message = format!("{}, so the relay restarts the stream to look for missing events", doubt.cause);
                return Err(SourceError::new(SourceErrorKind::Disconnected, message));
            }
        }
        self.baseline = self.baseline.advance(&now);
        Ok(())
    }

    /// The condition for the rows that the WAL must have if a change was harmless.
    pub(super) fn doubted_rows(&self, doubt: &Doubt, now: &Coverage, outbox: &Mapping) -> String {
        format!(
            "{} AND tableoid IN ({}) AND {} AND {}",
            self.baseline.written_since_sql(),
            join(&doubt.members, ","),
            now.published_sql(outbox),
            outbox.marker().map_or("true", |marker| &marker.pending),
        )
    }

    /// Classifies a relation that the transaction with the id `xid` has inserted into, and tells it its table.
    pub(super) async fn classify(
        &mut self,
        connection: &Connection,
        tables: &[Arc<Mapping>],
        (id, relation): (u32, &mut Relation),
        xid: u32,
    ) -> Result<Origin, SourceError> {
        let named = tables
            .iter()
            .find(|table| (&relation.schema, &relation.name) == (&table.description.schema, &table.description.name));
        let is_known = self.baseline.has_member(id) || self.baseline.member_until(id).is_some();
        let has_column = |name: &&str| relation.columns.iter().any(|column| column.name == *name);
        let similar = Vec::from_iter(tables.iter().filter(|table| table.identifying_columns().iter().all(has_column)));
        if named.is_none() && !is_known && similar.is_empty() {
            return Ok(Origin::Other);
        }
        self.refresh(connection, tables).await?;
        relation.other_table = named.map_or_else(|| self.baseline.owner(id), |table| table.other_name());
        if named.is_some() || self.baseline.has_member(id) {
            return Ok(Origin::Outbox);
        }
        if let Some(lsn) = self.baseline.member_until(id) {
            return Ok(Origin::Former(lsn));
        }
        let parent = similar.iter().find(|table| table.description.is_partitioned || self.baseline.has_had_children());
        let Some(outbox) = parent.filter(|_| !self.publication.ignores(&relation.schema, &relation.name)) else {
            return Ok(Origin::Other);
        };
        relation.other_table = outbox.other_name();
        // Leaving a parent gives each inherited column a new version. So if one of them is no newer than the insert, the
        // table was no child at that time either.
        let sql = format!(
            "SELECT 1 FROM pg_attribute WHERE attrelid = {id} AND attname IN {}
               AND age(xmin) NOT BETWEEN 0 AND age('{xid}'::xid) - 1",
            outbox.dialect.literals(outbox.identifying_columns())
        );
        if !connection.query("classify a table", sql).await?.is_empty() {
            return Ok(Origin::Other);
        }
        Ok(Origin::Unknown(format!(
            "the row was inserted into {}.{}, which may have been a child of {} at that time; hint: if it was, run \
             `postbox events retry`; otherwise discard the event, and list the table in ignore_tables",
            relation.schema,
            relation.name,
            outbox.description.label()
        )))
    }
}
