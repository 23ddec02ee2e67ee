//! The publication, which decides whose inserts the server sends. An insert that it leaves out causes no error, so the
//! source accepts a publication only if it covers every relation that can hold the table's rows.
//!
//! Those relations are the table's members: the table itself, its partitions and its inheritance children. A source has
//! a first table, and optionally the tables in the option `other_tables`.

use super::decode::Decoder;
use super::keys::Keys;
use super::members::{self, MemberRow, RowFilter};
use super::position::Lsn;
use super::slot::{self, Server};
use crate::table::catalog;
use crate::table::definition::Wal;
use crate::table::mapping::Mapping;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Dialect, join};
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use std::sync::Arc;

const SQL: Dialect = Dialect::Postgres;
const ACTION: &str = "read the publication";
/// The first version with row filters, column lists and publications of whole schemas.
const VERSION_WITH_FILTERS: i64 = 150_000;

/// A stream's publication by its name, which may not exist yet. [`Publication::coverage`] reads its state.
#[derive(Clone)]
pub(crate) struct Publication {
    pub(crate) name: String,
    wal: Arc<Wal>,
    /// Empty if the source reads only messages.
    tables: Vec<Arc<Mapping>>,
    /// See [`VERSION_WITH_FILTERS`].
    has_filters: bool,
}

/// What the catalog says about a publication and the table at one moment.
#[derive(Clone)]
pub(crate) struct Coverage {
    /// The publication's id, and that of its entry for the table. This is a stored format.
    pub(super) membership: String,
    /// Changes with each `ALTER PUBLICATION` that affects the publication as a whole.
    pub(super) version: String,
    /// A hash of the publication's catalog row, which has the settings that such a statement can change.
    pub(super) settings: String,
    /// Each table, followed by its partitions and inheritance children.
    pub(super) members: Vec<Member>,
    /// The members that `ignore_tables` names.
    pub(super) ignored: Vec<u32>,
    /// Taken just before the catalog was read.
    pub(super) snapshot: String,
    /// The end of the WAL just after the catalog was read.
    pub(super) lsn: Lsn,
    /// Why inserts are left out, apart from row filters.
    pub(super) defects: Vec<Defect>,
    /// The row filters that `allow_row_filter` does not accept.
    pub(super) filters: Vec<Defect>,
    /// The sequence behind the first table's keys. `None` unless event ids are derived from such keys.
    pub(super) keys: Option<Keys>,
    /// The `other_tables`, by their qualified names.
    pub(super) others: BTreeMap<String, OtherCoverage>,
}

/// For one of the `other_tables`, the facts that `Coverage` itself has for the first table.
#[derive(Clone)]
pub(super) struct OtherCoverage {
    /// The id of the publication's entry that lists the table by name. Empty if there is none.
    pub(super) membership: String,
    pub(super) members: Vec<u32>,
    pub(super) keys: Option<Keys>,
}

/// A relation that can hold rows of the table.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) id: u32,
    /// The catalog entries that publish it.
    pub(super) entries: String,
    /// Changes if the relation may have been unlogged, or outside a published schema.
    pub(super) storage: String,
    /// The condition of its row filter.
    filter: Option<String>,
}

/// A reason why the publication leaves inserts out.
#[derive(Clone, PartialEq)]
pub(super) struct Defect {
    pub(super) problem: String,
    /// `None` if no statement can publish the relation.
    fix: Option<String>,
}

impl Publication {
    /// `stored` is the name that the stream has used so far.
    pub(crate) fn new(decoder: &Decoder, stored: Option<&str>, server: &Server) -> Publication {
        let wal = &decoder.wal;
        let name = wal.options.publication.as_deref().or(stored);
        Publication {
            name: name.map_or_else(|| slot::derived_name(&wal.subject(), None), Into::into),
            wal: wal.clone(),
            tables: decoder.tables(),
            has_filters: server.version >= VERSION_WITH_FILTERS,
        }
    }

    /// `None` if the publication does not exist.
    pub(crate) async fn coverage(&self, connection: &Connection) -> Result<Option<Coverage>, SourceError> {
        let read_publication = format!(
            "SELECT
               pg_current_snapshot() AS snapshot,
               concat(p.oid, ' ', r.oid) AS membership,
               p.xmin AS version,
               md5(p::text) AS settings,
               p.pubinsert::int AS publishes_inserts,
               concat_ws(', ', 'insert',
                 CASE WHEN pubupdate THEN 'update' END,
                 CASE WHEN pubdelete THEN 'delete' END,
                 CASE WHEN pubtruncate THEN 'truncate' END) AS operations_with_insert,
               CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_insert_lsn() END AS wal_end
             FROM pg_publication p
             LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid AND r.prrelid = to_regclass({first_table})
             WHERE p.pubname = {publication}",
            first_table = SQL.optional(self.tables.first().map(|table| &*table.name)),
            publication = SQL.literal(&self.name),
        );
        let Some(row) = connection.query(ACTION, read_publication).await?.pop() else { return Ok(None) };

        let publishes_inserts = row.flag("publishes_inserts")?;
        let operations_with_insert = row.text("operations_with_insert");
        let mut coverage = Coverage {
            snapshot: row.text("snapshot"),
            membership: row.text("membership"),
            version: row.text("version"),
            settings: row.text("settings"),
            lsn: slot::lsn(&row, "wal_end").unwrap_or_default(),
            members: Vec::new(),
            ignored: Vec::new(),
            defects: Vec::new(),
            filters: Vec::new(),
            keys: None,
            others: BTreeMap::new(),
        };

        let Some(outbox) = self.tables.first() else { return Ok(Some(coverage)) };
        if !publishes_inserts {
            let fix = format!("{alter} SET (publish = '{operations_with_insert}')", alter = self.alter_sql());
            coverage.defects.push(self.defect(&format!("does not publish the inserts into {}", outbox.name), fix));
        }

        for table in &self.tables {
            self.add_table(connection, table, &mut coverage).await?;
        }
        Ok(Some(coverage))
    }

    /// Adds the members and the keys of one of the source's tables to the coverage.
    async fn add_table(
        &self,
        connection: &Connection,
        outbox: &Mapping,
        coverage: &mut Coverage,
    ) -> Result<(), SourceError> {
        let read_members = members::select_sql(&outbox.name, &self.name, self.has_filters);
        let rows = connection
            .query(ACTION, read_members)
            .await?
            .iter()
            .map(MemberRow::new)
            .collect::<Result<Vec<_>, SourceError>>()?;
        let Some((table, children)) = rows.split_first() else {
            return Err(refused(format!(
                "table {} was renamed or dropped, or the publication was; hint: run `postbox check`",
                outbox.description.label()
            )));
        };

        let members_before = coverage.members.len();
        self.add_member(table, "the table", outbox, coverage);
        for child in children {
            if self.ignores(&child.schema, &child.name) {
                coverage.ignored.push(child.id);
            } else {
                self.add_member(child, "the child table", outbox, coverage);
            }
        }

        let (earlier, added) = coverage.members.split_at(members_before);
        if added.iter().any(|member| earlier.iter().any(|other| other.id == member.id)) {
            return Err(refused(format!(
                "table {} shares rows with a table that is listed before it; hint: in [source.wal], list each table \
                 once, and no child beside its parent",
                outbox.description.label()
            )));
        }

        let keys = Keys::read(connection, outbox).await?;
        match outbox.other_name() {
            None => coverage.keys = keys,
            Some(name) => {
                let members = added.iter().map(|member| member.id).collect();
                coverage.others.insert(name, OtherCoverage { membership: table.own_entry.clone(), members, keys });
            }
        }
        Ok(())
    }

    /// Adds one member to the coverage, with whatever keeps its inserts from being sent. Messages call it `noun`.
    fn add_member(&self, member: &MemberRow, noun: &str, outbox: &Mapping, coverage: &mut Coverage) {
        for defect in self.defects_of(member, noun, outbox) {
            push_new(&mut coverage.defects, defect);
        }

        if let Some(RowFilter { table, condition }) = &member.filter
            && !self.wal.options.allow_row_filter
        {
            let problem = format!("has only the rows of {table} WHERE {condition}");
            push_new(&mut coverage.filters, self.defect(&problem, self.add_again_sql(table)));
        }

        coverage.members.push(Member {
            id: member.id,
            entries: member.entries.clone(),
            storage: member.storage.clone(),
            filter: member.filter.as_ref().map(|filter| filter.condition.clone()),
        });
    }

    /// Why a member's inserts are left out, apart from a row filter. The fixes must run in this order.
    fn defects_of(&self, member: &MemberRow, noun: &str, outbox: &Mapping) -> Vec<Defect> {
        let name = format!("{}.{}", SQL.identifier(&member.schema), SQL.identifier(&member.name));
        let subject = format!("{noun} {name}");

        let mut defects = Vec::new();
        if member.is_foreign {
            let problem = format!("publication {} cannot include {subject}, which is a foreign table", self.name);
            defects.push(Defect { problem, fix: None });
        } else if member.is_published_as_ancestor {
            let problem = format!("publication {} sends the inserts into {name} under its parent's name", self.name);
            defects.push(Defect { problem, fix: None });
        } else if member.holds_rows {
            if !member.is_logged {
                let fix = format!("ALTER TABLE {name} SET LOGGED");
                defects.push(self.defect(&format!("cannot include {subject}, which is unlogged"), fix));
            }
            if !member.is_published {
                let problem = format!("does not include {subject}");
                if member.lacks_replica_identity {
                    // The application's updates and deletes would fail once the table is published.
                    defects.push(self.defect(&problem, format!("ALTER TABLE {name} REPLICA IDENTITY FULL")));
                }
                // A partitioned table's entry covers all of its partitions. An inheritance child needs an entry of its
                // own.
                let added = if outbox.description.is_partitioned { &outbox.name } else { &name };
                defects
                    .push(self.defect(&problem, format!("{alter} ADD TABLE ONLY {added}", alter = self.alter_sql())));
            }
        }

        if let Some(table) = &member.narrowed {
            defects.push(self.defect(&format!("has only some columns of {table}"), self.add_again_sql(table)));
        }
        defects
    }

    /// The beginning of a statement that changes the publication.
    fn alter_sql(&self) -> String {
        format!("ALTER PUBLICATION {name}", name = SQL.identifier(&self.name))
    }

    /// The statements that remove the row filter and the column list of a listed table.
    fn add_again_sql(&self, table: &str) -> String {
        let alter = self.alter_sql();
        format!("{alter} DROP TABLE ONLY {table}; {alter} ADD TABLE ONLY {table}")
    }

    fn defect(&self, problem: &str, fix: String) -> Defect {
        Defect { problem: format!("publication {} {problem}", self.name), fix: Some(fix) }
    }

    /// Whether `ignore_tables` names this table. A name without a schema is in the schema of the first table.
    pub(super) fn ignores(&self, schema: &str, name: &str) -> bool {
        let own_schema = self.tables.first().map_or("", |outbox| &outbox.description.schema);
        self.wal.options.ignore_tables.iter().any(|ignored| {
            let (in_schema, table) = catalog::split(ignored.trim());
            in_schema.as_deref().unwrap_or(own_schema).eq_ignore_ascii_case(schema) && table.eq_ignore_ascii_case(name)
        })
    }

    /// Creates the publication unless it exists. It publishes only inserts, because the application's DELETE would
    /// otherwise fail on a table without a primary key.
    pub(crate) async fn create(&self, connection: &Connection) -> Result<(), SourceError> {
        if self.coverage(connection).await?.is_some() {
            return Ok(());
        }

        // The hint below quotes the statement, so it stays on one line.
        let name = SQL.identifier(&self.name);
        let tables = join(self.tables.iter().map(|table| &table.name), ", ");
        let for_tables = if tables.is_empty() { String::new() } else { format!(" FOR TABLE {tables}") };
        let create = format!(
            "CREATE PUBLICATION {name}{for_tables} WITH (publish = 'insert', publish_via_partition_root = true)"
        );
        let created = connection.query("create the publication", create.clone()).await;

        // Another stream may have created it at the same time.
        let exists = self.coverage(connection).await?.is_some();
        if !exists && let Err(error) = created {
            let hint = format!("as the table's owner, run `postbox migrate` or {create}");
            return Err(connection.blame(error, &format!("publication {}", self.name), &hint));
        }
        Ok(())
    }

    /// The coverage of a publication that a stream may start on.
    pub(crate) async fn require(&self, connection: &Connection) -> Result<Coverage, SourceError> {
        let Some(coverage) = self.coverage(connection).await? else {
            return Err(refused(format!(
                "publication {} does not exist; hint: in [source.wal], set publication to the one that the slot was read \
                 with, because a new publication cannot decode the changes before it",
                self.name
            )));
        };
        let Some(Defect { problem, .. }) = coverage.defects.iter().chain(&coverage.filters).next() else {
            return Ok(coverage);
        };

        let fix = coverage.fix()?.unwrap_or_default();
        let instead = if coverage.defects.is_empty() {
            "; to drop the other rows on purpose, set allow_row_filter = true in [source.wal] instead"
        } else {
            ""
        };
        Err(refused(format!("{problem}; hint: run {fix}{instead}")))
    }

    /// A problem and a hint, if other published tables look like outboxes. Whatever has read the slot so far may have
    /// sent their rows, and postbox will not.
    pub(crate) async fn other_outboxes(
        &self,
        connection: &Connection,
    ) -> Result<Option<(String, String)>, SourceError> {
        let Some(outbox) = self.tables.first() else { return Ok(None) };

        let mut others = Vec::new();
        for row in connection.query(ACTION, self.similar_tables_sql(outbox)).await? {
            let schema = row.text(0);
            let name = row.text(1);
            if !self.ignores(&schema, &name) {
                others.push(format!("{schema}.{name}"));
            }
        }
        if others.is_empty() {
            return Ok(None);
        }

        let ignored = Vec::from_iter(self.wal.options.ignore_tables.iter().chain(&others));
        let sent = Vec::from_iter(self.wal.options.other_tables.iter().chain(&others));
        let problem =
            format!("the slot also carries {}, whose rows look like events and are not sent", others.join(", "));
        let hint = format!(
            "to send them too, set other_tables = {sent:?} in [source.wal]; only if they are no events, or another \
             stream sends them, set ignore_tables = {ignored:?} in [source.wal]"
        );
        Ok(Some((problem, hint)))
    }

    /// Selects the schema and the name of each published table that has the identifying columns of `outbox`, apart from
    /// the source's members and postbox's own tables.
    fn similar_tables_sql(&self, outbox: &Mapping) -> String {
        let columns = outbox.identifying_columns();
        let members = self.tables.iter().map(|table| {
            let with_members = catalog::members_sql(&SQL.literal(&table.name));
            format!("({with_members} SELECT id FROM members)")
        });
        format!(
            "SELECT n.nspname, c.relname
             FROM pg_publication_tables t
             JOIN pg_namespace n ON n.nspname = t.schemaname
             JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
             WHERE t.pubname = {publication}
               AND n.nspname <> {postbox_schema}
               AND c.oid NOT IN ({members})
               AND (SELECT count(*) FROM pg_attribute WHERE attrelid = c.oid AND attname IN {names}) = {count}
             ORDER BY 1, 2",
            publication = SQL.literal(&self.name),
            postbox_schema = SQL.literal(&outbox.table.location.schema),
            members = join(members, " UNION "),
            names = SQL.literals(&columns),
            count = columns.len(),
        )
    }
}

impl Coverage {
    /// The statements that make the publication complete, if it needs any.
    ///
    /// # Errors
    /// No statement can.
    pub(crate) fn fix(&self) -> Result<Option<String>, SourceError> {
        let mut statements = Vec::new();
        for Defect { problem, fix } in self.defects.iter().chain(&self.filters) {
            let Some(fix) = fix else {
                return Err(refused(format!(
                    "{problem}; hint: in [source.wal], list a child without events in ignore_tables, or set table to the \
                     parent of a partition"
                )));
            };
            push_new(&mut statements, fix);
        }
        Ok((!statements.is_empty()).then(|| join(statements, "; ")))
    }

    /// A row filter that the configuration does not accept.
    pub(crate) fn unaccepted_filter(&self) -> Option<&str> {
        self.filters.first().map(|filter| &*filter.problem)
    }

    /// The condition for the table's rows that are not in an ignored child.
    pub(crate) fn not_ignored_sql(&self) -> String {
        format!("tableoid <> ALL ('{{{ignored}}}')", ignored = join(&self.ignored, ","))
    }

    /// The name of the table in `other_tables` that has this member. `None` for a member of the first table.
    pub(super) fn owner(&self, id: u32) -> Option<String> {
        self.others.iter().find(|(_, table)| table.members.contains(&id)).map(|(name, _)| name.clone())
    }

    /// The condition for a table's rows whose inserts are sent.
    pub(crate) fn published_sql(&self, table: &Mapping) -> String {
        let mut members_by_filter: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for member in self.members.iter().filter(|member| self.owner(member.id) == table.other_name()) {
            if let Some(filter) = &member.filter {
                members_by_filter.entry(filter).or_default().push(member.id);
            }
        }

        let mut conditions = vec![self.not_ignored_sql()];
        // A row must pass a filter only if it is stored in one of the members that have this filter.
        for (filter, members) in members_by_filter {
            conditions.push(format!("(tableoid NOT IN ({members}) OR {filter})", members = join(members, ",")));
        }
        conditions.join(" AND ")
    }
}

/// Appends an item unless the list has it. Several members can have the same defect.
fn push_new<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}
