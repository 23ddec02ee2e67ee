//! Checks how a tenant's values fill the templates, and which `[tenants]` tables are refused. Nothing here connects.
//!
//! `for_tenant` takes a tenant's name and the values of the other placeholders. Its `claims` are the resources that no other
//! tenant may use, and the first of them is the outbox.

use crate::config::Settings;

const FILE: &str = "tenants.file = 'tenants.txt'\n";
const DATABASES: &str = "tenants.url = 'postgres://me@db/shop_{tenant}?sslmode=disable'\n";

fn settings(parts: &[&str]) -> Settings {
    toml::from_str(&parts.concat()).unwrap()
}

fn problem(parts: &[&str]) -> String {
    settings(parts).validate().unwrap_err().what
}

#[test]
fn special_characters_in_a_name_are_escaped() {
    let routes = "stream.main.routes = [{ topic = '{tenant}.{event_type}' }]\nstream.main.dead_topic = 'dead.{tenant}'";
    let all = settings(&[FILE, DATABASES, "tenants.schema = 'of {tenant}'\n", routes]);

    let one = all.for_tenant("a/b?host=x&{tenant}.*ü", &[]).unwrap().settings;

    // A URL gets percent-encoding, and a topic the same with `_`. The schema stays as it is, because SQL quotes it.
    let url = "postgres://me@db/shop_a%2Fb%3Fhost%3Dx%26%7Btenant%7D%2E%2A%C3%BC?sslmode=disable";
    assert_eq!(one.source.url().expose_secret(), url);
    assert_eq!(one.source.schema, "of a/b?host=x&{tenant}.*ü");
    assert_eq!(one.stream["main"].routes[0].topic, "a_2Fb_3Fhost_3Dx_26_7Btenant_7D_2E_2A_C3_BC.{event_type}");
    assert!(one.stream["main"].dead_topic.as_ref().unwrap().starts_with("dead.a_2Fb"));
}

#[test]
fn a_value_cannot_add_a_host() {
    let all = settings(&[FILE, "tenants.url = 'postgres://me@{tenant}.db.internal/shop?sslmode=disable'"]);

    assert_eq!(all.for_tenant("acme", &[]).unwrap().server, "acme.db.internal:5432");
    for name in ["other,x", "/tmp", "me@other", "a b"] {
        assert!(all.for_tenant(name, &[]).is_err_and(|error| error.what.contains("in its host")), "{name}");
    }
}

#[test]
fn columns_fill_further_placeholders() {
    let listing = "source.url = 'postgres://me@localhost/all'\ntenants.query = 'SELECT 1'\n";
    let all = settings(&[listing, "tenants.url = 'postgres://me@{server}/{db}?sslmode=disable'"]);
    all.validate().unwrap();

    // `for_tenant` takes the values in this order.
    assert_eq!(all.tenant_columns(), ["db", "server"]);
    assert_eq!(all.for_tenant("acme", &["shop".into(), "eu-1:6432".into()]).unwrap().server, "eu-1:6432");
    assert!(all.for_tenant("acme", &[String::new(), "eu-1".into()]).is_err(), "that would be the default database");
}

#[test]
fn names_that_postgresql_would_cut_claim_one_outbox() {
    let all = settings(&[FILE, DATABASES]);
    // PostgreSQL keeps 63 bytes of a name, and these database names differ only in the 66th.
    let outbox = |end: &str| all.for_tenant(&format!("{}{end}", "x".repeat(60)), &[]).unwrap().claims.remove(0);

    assert_eq!(outbox("1"), outbox("2"));
}

#[cfg(feature = "mysql")]
#[test]
fn mysql_tenants_get_databases_of_their_own() {
    let url = "tenants.url = 'mysql://me@db/shop_{tenant}'\n";
    let all = settings(&[FILE, url]);
    let outbox = |name: &str| all.for_tenant(name, &[]).unwrap().claims.remove(0);

    // On MySQL, a schema is a database of the server, so a fixed name is the same for all tenants, whatever their URLs.
    assert_eq!(all.for_tenant("acme", &[]).unwrap().settings.source.schema, "postbox_acme");
    assert_eq!(outbox("acme"), outbox("ACME"), "the server may ignore case");
    assert!(problem(&[FILE, url, "tenants.schema = 'postbox'"]).contains("the same outbox"));

    let shared_table = "source.type = 'table'\nsource.table.name = 'shop.outbox'";
    assert!(problem(&[FILE, url, shared_table]).contains("the same table"));
}

#[test]
fn an_existing_table_can_be_in_the_tenants_schema() {
    let schemas = "source.url = 'postgres://me@localhost/all'\ntenants.schema = '{tenant}'\nsource.type = 'table'\n";

    let all = settings(&[FILE, schemas, "source.table.name = '{tenant}.outbox'"]);
    let one = all.for_tenant("a.\"b", &[]).unwrap().settings;
    assert_eq!(one.source.table_name(), Some("\"a.\"\"b\".outbox"));

    assert!(problem(&[FILE, schemas, "source.table.name = 'outbox'"]).contains("the same table"));
}

#[test]
fn unsupported_settings_are_refused() {
    for (parts, expected) in [
        (&[DATABASES][..], "exactly one of query and file"),
        // The query runs in the database of `source.url`, which is not set.
        (&[DATABASES, "tenants.query = 'SELECT 1'"], "no database to run in"),
        (&[FILE], "have no URL"),
        (&[FILE, "source.url = 'sqlite:a.db'"], "needs PostgreSQL or MySQL"),
        // Tenants must differ in their server, database or schema. Another user still reaches the same outbox.
        (&[FILE, "source.url = 'postgres://me@localhost/all'"], "the same outbox"),
        (&[FILE, "tenants.url = 'postgres://{tenant}@localhost/all'"], "the same outbox"),
        (&[FILE, "tenants.url = 'postgres://me@localhost/{Tenant}'"], "not part of a placeholder"),
        // A file lists only names. Other placeholders need the columns of a query.
        (&[FILE, "tenants.url = 'postgres://me@localhost/{name}'"], "{name} has no value"),
        // Keywords and options have quoting rules of their own, which a tenant's name could exploit.
        (&[FILE, "tenants.url = 'host=localhost dbname={tenant}'"], "must be a URL"),
        (&[FILE, "tenants.url = 'postgres://localhost/a?options={tenant}'"], "after its `?`"),
        // This would skip a new tenant's first events.
        (&[FILE, DATABASES, "stream.main.begin = 'now'"], "begin"),
        // A probe reads only one shard.
        (&[FILE, DATABASES, "stream.main.shards = 2"], "shards"),
        // Heartbeats would keep every tenant busy.
        (&[FILE, DATABASES, "heartbeat.every = '1m'"], "heartbeat"),
        // The minimum is 8: four for a running tenant, one more while it starts, one for the listing and two for probes.
        (&[FILE, DATABASES, "tenants.connections_max = 7"], "tenants.connections_max"),
    ] {
        let problem = problem(parts);
        assert!(problem.contains(expected), "{parts:?}: {problem}");
    }
}
