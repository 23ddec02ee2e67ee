//! Keeps the callers of a host's HTTP API away from postbox's objects. Supabase, for example, grants each new table in the
//! schema `public` to the role of its anonymous requests.
//!
//! Whatever creates an object revokes such default privileges in the same transaction. [`check`] warns about the wide grants
//! that somebody has made explicitly. The schema may also have the application's objects, so both name each of postbox's.

use crate::admin::Finding;
use crate::definition::{Kind, Product};
use postbox::schema::{Part, quote};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::connect_admin;
use postbox_postgres::internal::url::PostgresUrl;
use postbox_postgres::internal::values::literal;
use std::collections::{BTreeMap, BTreeSet};
use tokio_postgres::{Client, Row};

const PUBLIC: &str = "PUBLIC";

/// The roles under which Supabase, Neon and PostgREST run the requests of end users.
const API_ROLES: &str = "'anon', 'anonymous', 'authenticated', 'web_anon'";

/// The functions that change data with their owner's privileges, and so need no grant on a table. Each comes with its
/// part.
const PRIVILEGED_FUNCTIONS: [(&str, &str); 6] = [
    ("outbox", "next_seq(text, text)"),
    ("outbox", "use_seq(text, text, bigint)"),
    ("inbox", "inbox_expire(boolean)"),
    ("inbox", "inbox_expire_range(integer, bigint)"),
    ("inbox", "inbox_expired_ranges()"),
    ("requests", "request_expire()"),
];

/// `postbox migrate --roles` gives a service exactly INSERT and SELECT on each of these tables. It then also has grants
/// on the tables whose names begin as listed.
const SERVICE_GRANTS: [(&str, &[&str]); 2] = [("inbox", &["inbox", "queue", "migration"]), ("request", &["request"])];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    /// A table, a view or a sequence.
    Relation,
    Columns,
    Function,
}

/// What one role, other than the owner, may do with one object.
struct Grant {
    target: Target,
    /// Without the schema.
    name: String,
    /// With the schema, and quoted.
    object: String,
    /// Quoted.
    role: String,
    /// As in a `GRANT` statement, and sorted.
    privileges: String,
    /// Whether the role stands for outsiders, and they can use the schema.
    is_open: bool,
}

/// postbox's objects in one schema.
struct Objects<'a> {
    schema: &'a str,
    /// The names of the tables, views and sequences.
    relations: Vec<&'static str>,
    /// The signatures of the privileged functions.
    functions: Vec<String>,
}

impl<'a> Objects<'a> {
    /// The objects of these parts, each at its version.
    fn of(schema: &'a str, parts: impl IntoIterator<Item = (&'a Part, i32)>) -> Objects<'a> {
        let mut relations = vec!["migration"];
        let mut functions = Vec::new();

        for (part, version) in parts {
            let objects = Product::Postgres.objects(part, version);
            let own = objects.iter().filter(|object| matches!(object.kind, Kind::Table | Kind::View | Kind::Sequence));
            relations.extend(own.map(|object| object.name));

            let privileged = PRIVILEGED_FUNCTIONS.iter().filter(|(name, _)| *name == part.name);
            functions.extend(privileged.map(|(_, signature)| format!("{}.{signature}", quote(schema))));
        }
        Objects { schema, relations, functions }
    }

    async fn installed(client: &Client, schema: &'a str) -> Result<Objects<'a>, SourceError> {
        let read_versions = format!("SELECT part, max(version) FROM {}.migration GROUP BY part", quote(schema));
        let rows = query(client, &read_versions).await?;

        let part_and_version = |row: &Row| {
            let part = Product::Postgres.parts().find(|part| part.name == row.get::<_, &str>(0))?;
            Some((part, row.get(1)))
        };
        Ok(Objects::of(schema, rows.iter().filter_map(part_and_version)))
    }

    fn namespace_sql(&self) -> String {
        format!("{}::regnamespace", literal(&quote(self.schema)))
    }

    /// Selects the ids of the relations, of their partitions, and of the sequences of their identity columns.
    fn relations_sql(&self) -> String {
        let names =
            self.relations.chunks(5).map(|line| Vec::from_iter(line.iter().map(|name| literal(name))).join(", "));

        format!(
            "WITH named AS (
      SELECT oid
      FROM pg_class
      WHERE relnamespace = {namespace} AND relname IN (
        {names})
    )
    SELECT oid
    FROM pg_class
    WHERE relnamespace = {namespace}
      AND relkind IN ('r', 'p', 'v', 'S')
      AND oid IN (
        SELECT oid FROM named
        UNION ALL
        SELECT inhrelid FROM pg_inherits JOIN named ON named.oid = inhparent
        UNION ALL
        SELECT objid
        FROM pg_depend
        JOIN named ON named.oid = refobjid
        WHERE classid = 'pg_class'::regclass AND refclassid = classid AND deptype = 'i')",
            namespace = self.namespace_sql(),
            names = Vec::from_iter(names).join(",\n        "),
        )
    }

    /// An array of the functions' signatures.
    fn functions_sql(&self) -> String {
        let signatures = Vec::from_iter(self.functions.iter().map(|signature| literal(signature)));
        format!("ARRAY[{}]::text[]", signatures.join(", "))
    }

    fn revoke_defaults_sql(&self) -> String {
        include_str!("revoke_defaults.sql")
            .replace("{api_roles}", API_ROLES)
            .replace("{functions}", &self.functions_sql())
            .replace("{namespace}", &self.namespace_sql())
            .replace("{relations}", &self.relations_sql())
    }
}

/// Revokes what default privileges have granted to the API roles, on the objects of all installed parts.
pub async fn revoke_defaults(client: &Client, schema: &str) -> Result<(), SourceError> {
    let find_api_roles = format!("SELECT FROM pg_roles WHERE rolname IN ({API_ROLES})");
    if query(client, &find_api_roles).await?.is_empty() {
        return Ok(()); // the usual case, which need not parse the schema's definition
    }

    let revoke = Objects::installed(client, schema).await?.revoke_defaults_sql();
    with_timeout(STATEMENT_TIMEOUT, "revoke default privileges from the API roles", client.batch_execute(&revoke)).await
}

/// The SQL of [`revoke_defaults`], for the newest version of one part.
pub(super) fn revoke_defaults_sql(schema: &str, part: &Part) -> String {
    Objects::of(schema, [(part, part.steps.len() as i32)]).revoke_defaults_sql()
}

/// The warning, if there is a reason for one.
pub async fn check(url: &PostgresUrl, schema: &str) -> Result<Option<Finding>, SourceError> {
    let session = connect_admin(url).await?;
    let objects = Objects::installed(&session, schema).await?;

    let rows = query(&session, &grants_sql(&objects)).await?;
    let grant = |row: &Row| Grant {
        target: match row.get("target") {
            "relation" => Target::Relation,
            "columns" => Target::Columns,
            _ => Target::Function,
        },
        name: row.get("name"),
        object: row.get("object"),
        role: row.get("role"),
        privileges: row.get("privileges"),
        is_open: row.get("is_open"),
    };
    Ok(finding(schema, &Vec::from_iter(rows.iter().map(grant))))
}

async fn query(client: &Client, sql: &str) -> Result<Vec<Row>, SourceError> {
    with_timeout(STATEMENT_TIMEOUT, "list the grants on postbox's objects", client.query_typed(sql, &[])).await
}

/// Selects the fields of each [`Grant`], including those on partitions and on the sequences of identity columns.
///
/// PUBLIC may execute a function by default. That counts only where an API role can reach the function, because other
/// roles need a login.
fn grants_sql(objects: &Objects<'_>) -> String {
    let namespace = objects.namespace_sql();
    let schema = literal(objects.schema);
    let relations = objects.relations_sql();
    let functions = objects.functions_sql();

    format!(
        "WITH own AS (
           SELECT oid, relname::text AS name, format('%I.%I', {schema}, relname) AS object, relowner, relacl
           FROM pg_class
           WHERE oid IN ({relations})
         ), api AS (
           SELECT oid
           FROM pg_roles
           WHERE rolname IN ({API_ROLES}) AND has_schema_privilege(oid, {namespace}, 'USAGE')
         ), granted AS (
           SELECT 'relation' AS target, name, object, a.grantee, a.privilege_type AS privilege
           FROM own, aclexplode(relacl) a
           WHERE a.grantee <> relowner
           UNION
           SELECT 'columns', name, object, a.grantee,
             format('%s (%s)', a.privilege_type, string_agg(quote_ident(attname), ', ' ORDER BY attnum))
           FROM own
           JOIN pg_attribute ON attrelid = own.oid AND NOT attisdropped
           CROSS JOIN aclexplode(attacl) a
           WHERE a.grantee <> relowner
           GROUP BY name, object, a.grantee, a.privilege_type
           UNION
           SELECT 'function', proname::text, signature, a.grantee, a.privilege_type
           FROM unnest({functions}) signature
           JOIN pg_proc p ON p.oid = to_regprocedure(signature) AND p.prosecdef
           CROSS JOIN aclexplode(coalesce(proacl, acldefault('f', proowner))) a
           WHERE a.grantee <> proowner
         )
         SELECT target, name, object,
           CASE WHEN grantee = 0 THEN '{PUBLIC}' ELSE grantee::regrole::text END AS role,
           string_agg(privilege, ', ' ORDER BY privilege) AS privileges,
           CASE
             WHEN grantee <> 0 THEN grantee IN (SELECT oid FROM api)
             WHEN EXISTS (SELECT FROM api) THEN true
             ELSE target <> 'function' AND has_schema_privilege('public', {namespace}, 'USAGE')
           END AS is_open
         FROM granted
         GROUP BY target, name, object, grantee"
    )
}

fn finding(schema: &str, grants: &[Grant]) -> Option<Finding> {
    let (intended, exposed): (Vec<&Grant>, Vec<&Grant>) = grants.iter().partition(|grant| is_intended(grant, grants));
    if exposed.is_empty() {
        return None;
    }

    let roles = join(exposed.iter().map(|grant| grant.role.as_str()));
    let objects = BTreeSet::from_iter(exposed.iter().map(|grant| &grant.object)).len();
    let what = format!(
        "{objects} of postbox's tables, sequences and functions in schema {} are granted to {roles}, so a data \
         API or any login may read or change events",
        quote(schema)
    );
    let remedy = format!(
        "if a service or a relay relies on these grants, first give its role its own with `postbox migrate --print \
         --roles WRITER,RELAY`; then run as the tables' owner: {}",
        revoke_sql(&exposed, &intended)
    );
    Some(Finding::warning(what).with_remedy(remedy))
}

/// Whether the grant is harmless, or is one that `postbox migrate --roles` prints for a writer or a service.
fn is_intended(grant: &Grant, grants: &[Grant]) -> bool {
    if !grant.is_open {
        return true;
    }
    if grant.role == PUBLIC {
        return false;
    }

    let of_role = || grants.iter().filter(|other| other.role == grant.role);
    let is_service_of =
        |table: &str| of_role().any(|other| other.name == table && other.privileges == "INSERT, SELECT");

    match grant.target {
        // Default privileges never name columns.
        Target::Columns => true,
        Target::Function => of_role().any(|other| other.target != Target::Function && is_intended(other, grants)),
        Target::Relation => {
            let is_listed = |(table, prefixes): &(&str, &[&str])| {
                is_service_of(table) && prefixes.iter().any(|prefix| grant.name.starts_with(prefix))
            };
            SERVICE_GRANTS.iter().any(is_listed) && !grant.privileges.contains("TRUNCATE")
        }
    }
}

/// One transaction that revokes the `exposed` grants, and lets the holders of the `intended` ones go on working.
fn revoke_sql(exposed: &[&Grant], intended: &[&Grant]) -> String {
    let mut statements = Vec::new();

    for (keyword, is_function) in [("TABLE", false), ("FUNCTION", true)] {
        let of_kind = || exposed.iter().filter(|grant| (grant.target == Target::Function) == is_function);

        // Roles with the same objects share a statement.
        let mut roles_by_objects: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for role in BTreeSet::from_iter(of_kind().map(|grant| grant.role.as_str())) {
            let objects = join(of_kind().filter(|grant| grant.role == role).map(|grant| grant.object.as_str()));
            roles_by_objects.entry(objects).or_default().insert(role);
        }
        for (objects, roles) in roles_by_objects {
            statements.push(format!("REVOKE ALL ON {keyword} {objects} FROM {};", join(roles)));
        }
    }

    // Revoking a table also revokes its columns.
    for Grant { object, role, privileges, .. } in intended.iter().filter(|grant| grant.target == Target::Columns) {
        if exposed.iter().any(|grant| grant.role == *role && grant.object == *object) {
            statements.push(format!("GRANT {privileges} ON {object} TO {role};"));
        }
    }

    // The roles that use the tables may have called the functions as members of PUBLIC.
    let public = exposed.iter().filter(|grant| grant.target == Target::Function && grant.role == PUBLIC);
    let functions = join(public.map(|grant| grant.object.as_str()));
    let users = intended.iter().filter(|grant| grant.target != Target::Function && grant.role != PUBLIC);
    let users = join(users.map(|grant| grant.role.as_str()));
    if !functions.is_empty() && !users.is_empty() {
        statements.push(format!("GRANT EXECUTE ON FUNCTION {functions} TO {users};"));
    }

    format!("BEGIN; {} COMMIT;", statements.join(" "))
}

/// A sorted list without repeats.
fn join<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    Vec::from_iter(BTreeSet::from_iter(names)).join(", ")
}
