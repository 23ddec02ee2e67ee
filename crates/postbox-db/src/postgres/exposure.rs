//! Warns if everybody, or the callers of a host's HTTP API, can use postbox's objects. Supabase, for example, grants each
//! new table in the schema `public` to the role of its anonymous requests.
//!
//! The schema may also have the application's objects, so the hint names each of postbox's.

use crate::admin::Finding;
use crate::definition::{Kind, Product};
use postbox::schema::quote;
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

/// The warning, if there is a reason for one.
pub async fn check(url: &PostgresUrl, schema: &str) -> Result<Option<Finding>, SourceError> {
    let session = connect_admin(url).await?;
    let (relations, functions) = installed_objects(&session, schema).await?;

    let rows = query(&session, &grants_sql(schema, &relations, &functions)).await?;
    let grant = |row: &Row| Grant {
        target: match row.get(0) {
            "relation" => Target::Relation,
            "columns" => Target::Columns,
            _ => Target::Function,
        },
        name: row.get(1),
        object: row.get(2),
        role: row.get(3),
        privileges: row.get(4),
        is_open: row.get(5),
    };
    Ok(finding(schema, &Vec::from_iter(rows.iter().map(grant))))
}

async fn query(client: &Client, sql: &str) -> Result<Vec<Row>, SourceError> {
    with_timeout(STATEMENT_TIMEOUT, "list the grants on postbox's objects", client.query_typed(sql, &[])).await
}

/// The names of the installed parts' relations, and the signatures of their privileged functions.
async fn installed_objects(client: &Client, schema: &str) -> Result<(Vec<&'static str>, Vec<String>), SourceError> {
    let schema = quote(schema);
    let read_versions = format!("SELECT part, max(version) FROM {schema}.migration GROUP BY part");

    let mut relations = vec!["migration"];
    let mut functions = Vec::new();
    for row in query(client, &read_versions).await? {
        let Some(part) = Product::Postgres.parts().find(|part| part.name == row.get::<_, &str>(0)) else { continue };
        let objects = Product::Postgres.objects(part, row.get(1));

        let own = objects.iter().filter(|object| matches!(object.kind, Kind::Table | Kind::View | Kind::Sequence));
        relations.extend(own.map(|object| object.name));

        let privileged = PRIVILEGED_FUNCTIONS.iter().filter(|(name, _)| *name == part.name);
        functions.extend(privileged.map(|(_, signature)| format!("{schema}.{signature}")));
    }
    Ok((relations, functions))
}

/// Selects the fields of each [`Grant`], including those on partitions and on the sequences of identity columns.
///
/// PUBLIC may execute a function by default. That counts only where an API role can reach the function, because other
/// roles need a login.
fn grants_sql(schema: &str, relations: &[&str], functions: &[String]) -> String {
    let namespace = format!("{}::regnamespace", literal(&quote(schema)));
    let schema = literal(schema);
    let relations = Vec::from_iter(relations.iter().map(|name| literal(name))).join(", ");
    let functions = Vec::from_iter(functions.iter().map(|signature| literal(signature))).join(", ");

    format!(
        "WITH named AS (
           SELECT oid
           FROM pg_class
           WHERE relnamespace = {namespace} AND relname IN ({relations})
         ), own AS (
           SELECT oid, relname::text AS name, format('%I.%I', {schema}, relname) AS object, relowner, relacl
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
               WHERE classid = 'pg_class'::regclass AND refclassid = classid AND deptype = 'i')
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
           FROM unnest(ARRAY[{functions}]::text[]) signature
           JOIN pg_proc p ON p.oid = to_regprocedure(signature) AND p.prosecdef
           CROSS JOIN aclexplode(coalesce(proacl, acldefault('f', proowner))) a
           WHERE a.grantee <> proowner
         )
         SELECT target, name, object,
           CASE WHEN grantee = 0 THEN '{PUBLIC}' ELSE grantee::regrole::text END,
           string_agg(privilege, ', ' ORDER BY privilege),
           CASE
             WHEN grantee <> 0 THEN grantee IN (SELECT oid FROM api)
             WHEN EXISTS (SELECT FROM api) THEN true
             ELSE target <> 'function' AND has_schema_privilege('public', {namespace}, 'USAGE')
           END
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
