//! The publication, which decides whose inserts the server sends. An insert that it leaves out causes no error, so the
//! source accepts a publication only if it covers every relation that can hold the table's rows.

use super::decode::Decoder;
use super::keys::Keys;
use super::position::Lsn;
use super::slot::{self, Server};
use crate::db::sql::{Connection, Dialect, Row, join};
use crate::error::refused;
use crate::table::catalog;
use crate::table::definition::Wal;
use crate::table::mapping::Mapping;
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use std::sync::Arc;

const SQL: Dialect = Dialect::Postgres;
const ACTION: &str = "read the publication";
/// The first version with row filters, column lists and publications of whole schemas.
const VERSION_WITH_FILTERS: i64 = 150_000;

#[derive(Clone)]
pub(crate) struct Publication {
    pub(crate) name: String,
    wal: Arc<Wal>,
    /// Empty if the source reads only messages.
    tables: Vec<Arc<Mapping>>,
    has_filters: bool,
}

/// What the catalog says about a publication and the table at one moment.
#[derive(Clone)]
pub(crate) struct Coverage {
    /// The publication's id, and that of its entry for the table. This is a stored format.
    pub(super) membership: String,
    /// Changes with each `ALTER PUBLICATION` that affects the publication as a whole.
    pub(super) version: String,
    /// What such a statement can change.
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
    pub(super) keys: Option<Keys>,
    /// The `other_tables`, by their qualified names.
    pub(super) others: BTreeMap<String, OtherCoverage>,
}

/// What [`Coverage`] has for the first table.
#[derive(Clone)]
pub(super) struct OtherCoverage {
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
    filter: Option<String>,
}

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
        let table = SQL.optional(self.tables.first().map(|table| &*table.name));
        let publication = format!(
            "SELECT pg_current_snapshot(), concat(p.oid, ' ', r.oid), p.xmin, md5(p::text), p.pubinsert::int,
               concat_ws(', ', 'insert', CASE WHEN pubupdate THEN 'update' END, CASE WHEN pubdelete THEN 'delete' END,
                 CASE WHEN pubtruncate THEN 'truncate' END),
               CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_insert_lsn() END
             FROM pg_publication p
             LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid AND r.prrelid = to_regclass({table})
             WHERE p.pubname = {}",
            SQL.literal(&self.name),
        );
        let Some(row) = connection.query(ACTION, publication).await?.pop() else { return Ok(None) };
        let mut coverage = Coverage {
            snapshot: row.text(0),
            membership: row.text(1),
            version: row.text(2),
            settings: row.text(3),
            lsn: slot::lsn(&row, 6).unwrap_or_default(),
            members: Vec::new(),
            ignored: Vec::new(),
            defects: Vec::new(),
            filters: Vec::new(),
            keys: None,
            others: BTreeMap::new(),
        };
        let Some(outbox) = self.tables.first() else { return Ok(Some(coverage)) };
        if !row.flag(4) {
            let fix = format!("ALTER PUBLICATION {} SET (publish = '{}')", SQL.identifier(&self.name), row.text(5));
            coverage.defects.push(self.defect(&format!("does not publish the inserts into {}", outbox.name), fix));
        }
        for table in &self.tables {
            self.add_table(connection, table, &mut coverage).await?;
        }
        Ok(Some(coverage))
    }

    async fn add_table(
        &self,
        connection: &Connection,
        outbox: &Mapping,
        coverage: &mut Coverage,
    ) -> Result<(), SourceError> {
        let members = connection.query(ACTION, self.members_sql(&SQL.literal(&outbox.name))).await?;
        if members.is_empty() {
            return Err(refused(format!(
                "table {} was renamed or dropped, or the publication was; hint: run `postbox check`",
                outbox.description.label()
            )));
        }
        let before = coverage.members.len();
        for (n, row) in members.iter().enumerate() {
            self.judge(&MemberRow(row), n == 0, outbox, coverage);
        }
        let (earlier, added) = coverage.members.split_at(before);
        if added.iter().any(|member| earlier.iter().any(|other| other.id == member.id)) {
            return Err(refused(format!(
                "table {} shares rows with a table that is listed before it; hint: in [source.wal], list each table \
                 once, and no child beside its parent",
                outbox.description.label()
            )));
        }
        let keys = Keys::read(connection, outbox).await?;
        let Some(name) = outbox.other_name() else {
            coverage.keys = keys;
            return Ok(());
        };
        let membership = MemberRow(&members[0]).own_entry();
        let members = added.iter().map(|member| member.id).collect();
        coverage.others.insert(name, OtherCoverage { membership, members, keys });
        Ok(())
    }

    /// A partition is also published by the entries for its ancestors. An inheritance child is not.
    fn members_sql(&self, table: &str) -> String {
        let (filter, has_column_list, schema_entries) = match self.has_filters {
            true => (
                "pg_get_expr(r.prqual, r.prrelid)",
                "r.prattrs IS NOT NULL",
                "SELECT string_agg(DISTINCT n.oid::text, ' ') FROM pg_publication_namespace n
                 JOIN pg_class a ON a.relnamespace = n.pnnspid WHERE n.pnpubid = p.oid AND a.oid = ANY (lineage)",
            ),
            false => ("NULL::text", "false", "SELECT NULL::text"),
        };
        format!(
            "{} SELECT c.oid, n.nspname, c.relname, c.relkind, c.relpersistence, c.relfilenode, c.xmin, p.puballtables::int,
               listed.entries, listed.is_own::int, listed.filter, listed.filtered, listed.narrowed, by_schema.entries,
               ((p.pubupdate OR p.pubdelete) AND c.relreplident = 'd'
                 AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary))::int,
               (p.pubviaroot AND c.relispartition AND depth = 0
                 AND (p.puballtables OR listed.is_inherited OR by_schema.entries IS NOT NULL))::int,
               (SELECT oid FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = c.oid)
             FROM members JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = c.relnamespace
             JOIN pg_publication p ON p.pubname = {}
             CROSS JOIN LATERAL (SELECT c.oid || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid))) l (lineage)
             CROSS JOIN LATERAL (
               SELECT string_agg(r.oid::text, ' ' ORDER BY r.oid) AS entries, bool_or(r.prrelid = c.oid) AS is_own,
                 bool_or(r.prrelid <> c.oid) AS is_inherited, max({filter}) AS filter,
                 max(r.prrelid::regclass::text) FILTER (WHERE {filter} IS NOT NULL) AS filtered,
                 max(r.prrelid::regclass::text) FILTER (WHERE {has_column_list}) AS narrowed
               FROM pg_publication_rel r WHERE r.prpubid = p.oid AND r.prrelid = ANY (lineage)) listed
             CROSS JOIN LATERAL ({schema_entries}) by_schema (entries)
             ORDER BY depth, c.oid",
            catalog::members_sql(table),
            SQL.literal(&self.name),
        )
    }

    /// Adds one member to the coverage, with whatever keeps its inserts from being sent.
    fn judge(&self, member: &MemberRow<'_>, is_table: bool, outbox: &Mapping, coverage: &mut Coverage) {
        if !is_table && self.ignores(&member.schema(), &member.name()) {
            return coverage.ignored.push(member.id());
        }
        let name = format!("{}.{}", SQL.identifier(&member.schema()), SQL.identifier(&member.name()));
        let subject = if is_table { format!("the table {name}") } else { format!("the child table {name}") };
        let alter = format!("ALTER PUBLICATION {}", SQL.identifier(&self.name));
        let add_again = |table: &str| format!("{alter} DROP TABLE ONLY {table}; {alter} ADD TABLE ONLY {table}");
        let mut defects = Vec::new();
        if member.is_foreign() {
            let problem = format!("publication {} cannot include {subject}, which is a foreign table", self.name);
            defects.push(Defect { problem, fix: None });
        } else if member.is_published_as_ancestor() {
            let problem = format!("publication {} sends the inserts into {name} under its parent's name", self.name);
            defects.push(Defect { problem, fix: None });
        } else if member.holds_rows() {
            if !member.is_logged() {
                let fix = format!("ALTER TABLE {name} SET LOGGED");
                defects.push(self.defect(&format!("cannot include {subject}, which is unlogged"), fix));
            }
            if !member.is_published() {
                if member.lacks_replica_identity() {
                    // The application's updates and deletes would fail once the table is published.
                    let fix = format!("ALTER TABLE {name} REPLICA IDENTITY FULL");
                    defects.push(self.defect(&format!("does not include {subject}"), fix));
                }
                let added = if outbox.description.is_partitioned { &outbox.name } else { &name };
                defects.push(
                    self.defect(&format!("does not include {subject}"), format!("{alter} ADD TABLE ONLY {added}")),
                );
            }
        }
        defects.extend(
            member.narrowed().map(|table| self.defect(&format!("has only some columns of {table}"), add_again(&table))),
        );
        let filter = member.filter();
        if let Some((table, condition)) = filter.as_ref().filter(|_| !self.wal.options.allow_row_filter) {
            let defect = self.defect(&format!("has only the rows of {table} WHERE {condition}"), add_again(table));
            push_new(&mut coverage.filters, defect);
        }
        defects.into_iter().for_each(|defect| push_new(&mut coverage.defects, defect));
        coverage.members.push(Member {
            id: member.id(),
            entries: member.entries(),
            storage: member.storage(),
            filter: filter.map(|(_, condition)| condition),
        });
    }

    fn defect(&self, problem: &str, fix: String) -> Defect {
        Defect { problem: format!("publication {} {problem}", self.name), fix: Some(fix) }
    }

    /// Whether `ignore_tables` names this table. A name without a schema is in the schema of the first table.
    pub(super) fn ignores(&self, schema: &str, name: &str) -> bool {
        let own_schema = self.tables.first().map_or("", |outbox| &outbox.description.schema);
        self.wal.options.ignore_tables.iter().map(|ignored| catalog::split(ignored.trim())).any(|(in_schema, table)| {
            in_schema.as_deref().unwrap_or(own_schema).eq_ignore_ascii_case(schema) && table.eq_ignore_ascii_case(name)
        })
    }

    /// Creates the publication unless it exists. It publishes only inserts, because the application's DELETE would
    /// otherwise fail on a table without a primary key.
    pub(crate) async fn create(&self, connection: &Connection) -> Result<(), SourceError> {
        if self.coverage(connection).await?.is_some() {
            return Ok(());
        }
        let tables = join(self.tables.iter().map(|table| &table.name), ", ");
        let tables = if tables.is_empty() { tables } else { format!(" FOR TABLE {tables}") };
        let name = SQL.identifier(&self.name);
        let sql =
            format!("CREATE PUBLICATION {name}{tables} WITH (publish = 'insert', publish_via_partition_root = true)");
        let created = connection.query("create the publication", sql.clone()).await;
        // Another stream may have created it at the same time.
        if let (Err(error), None) = (created, self.coverage(connection).await?) {
            let hint = format!("as the table's owner, run `postbox migrate` or {sql}");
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
        let instead = match coverage.defects.is_empty() {
            true => "; to drop the other rows on purpose, set allow_row_filter = true in [source.wal] instead",
            false => "",
        };
        Err(refused(format!("{problem}; hint: run {}{instead}", coverage.fix()?.unwrap_or_default())))
    }

    /// Describes the other published tables that look like outboxes, if there are any. Whatever has read the slot so far
    /// may have sent their rows, and postbox will not.
    pub(crate) async fn other_outboxes(
        &self,
        connection: &Connection,
    ) -> Result<Option<(String, String)>, SourceError> {
        let Some(outbox) = self.tables.first() else { return Ok(None) };
        let columns = outbox.identifying_columns();
        let members = self
            .tables
            .iter()
            .map(|table| format!("({} SELECT id FROM members)", catalog::members_sql(&SQL.literal(&table.name))));
        let sql = format!(
            "SELECT n.nspname, c.relname FROM pg_publication_tables t
             JOIN pg_namespace n ON n.nspname = t.schemaname JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
             WHERE t.pubname = {} AND n.nspname <> {} AND c.oid NOT IN ({})
               AND (SELECT count(*) FROM pg_attribute WHERE attrelid = c.oid AND attname IN {}) = {} ORDER BY 1, 2",
            SQL.literal(&self.name),
            SQL.literal(&outbox.table.location.schema),
            join(members, " UNION "),
            SQL.literals(&columns),
            columns.len(),
        );
        let rows = connection.query(ACTION, sql).await?;
        let others =
            rows.iter().map(|row| (row.text(0), row.text(1))).filter(|(schema, name)| !self.ignores(schema, name));
        let others = Vec::from_iter(others.map(|(schema, name)| format!("{schema}.{name}")));
        Ok((!others.is_empty()).then(|| {
            let all = Vec::from_iter(self.wal.options.ignore_tables.iter().chain(&others));
            let sent = Vec::from_iter(self.wal.options.other_tables.iter().chain(&others));
            (
                format!("the slot also carries {}, whose rows look like events and are not sent", others.join(", ")),
                format!(
                    "to send them too, set other_tables = {sent:?} in [source.wal]; only if they are no events, or another \
                     stream sends them, set ignore_tables = {all:?} in [source.wal]"
                ),
            )
        }))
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
        format!("tableoid <> ALL ('{{{}}}')", join(&self.ignored, ","))
    }

    /// The [`Mapping::other_name`] of the table that has this member.
    pub(super) fn owner(&self, id: u32) -> Option<String> {
        self.others.iter().find(|(_, table)| table.members.contains(&id)).map(|(name, _)| name.clone())
    }

    /// The condition for a table's rows whose inserts are sent.
    pub(crate) fn published_sql(&self, table: &Mapping) -> String {
        let mut filtered: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for member in self.members.iter().filter(|member| self.owner(member.id) == table.other_name()) {
            member.filter.iter().for_each(|filter| filtered.entry(filter).or_default().push(member.id));
        }
        let passes = filtered.iter().map(|(filter, ids)| format!("(tableoid NOT IN ({}) OR {filter})", join(ids, ",")));
        join(std::iter::once(self.not_ignored_sql()).chain(passes), " AND ")
    }
}

fn push_new<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}

/// A result row of `Publication::members_sql`.
struct MemberRow<'a>(&'a Row);

impl MemberRow<'_> {
    fn id(&self) -> u32 {
        self.0.int(0) as u32
    }

    fn schema(&self) -> String {
        self.0.text(1)
    }

    fn name(&self) -> String {
        self.0.text(2)
    }

    fn is_foreign(&self) -> bool {
        self.0.text(3) == "f"
    }

    fn holds_rows(&self) -> bool {
        self.0.text(3) != "p"
    }

    fn is_logged(&self) -> bool {
        self.0.text(4) == "p"
    }

    fn is_published(&self) -> bool {
        self.0.flag(7) || self.0.optional_text(8).is_some() || self.is_published_by_schema()
    }

    fn is_published_by_schema(&self) -> bool {
        self.0.optional_text(13).is_some()
    }

    /// The id of the entry that lists the relation by its name, if there is one.
    fn own_entry(&self) -> String {
        self.0.text(16)
    }

    fn entries(&self) -> String {
        format!("{}/{}", self.0.text(8), self.0.text(13))
    }

    /// The server refuses `SET UNLOGGED` for a relation that is listed by its name. For any other, that statement leaves
    /// a new file, and `SET SCHEMA` leaves a new version of the catalog row.
    fn storage(&self) -> String {
        match () {
            () if self.0.flag(9) => String::new(),
            () if self.is_published_by_schema() => self.0.text(6),
            () => self.0.text(5),
        }
    }

    /// The listed relation that has a row filter, and its condition. A published schema overrides it.
    fn filter(&self) -> Option<(String, String)> {
        self.0.optional_string(11).zip(self.0.optional_string(10)).filter(|_| !self.is_published_by_schema())
    }

    /// The listed relation that has a column list.
    fn narrowed(&self) -> Option<String> {
        self.0.optional_string(12)
    }

    fn lacks_replica_identity(&self) -> bool {
        self.0.flag(14)
    }

    /// Whether this is the source's table, and a partition of a table that is published in its place.
    fn is_published_as_ancestor(&self) -> bool {
        self.0.flag(15)
    }
}
