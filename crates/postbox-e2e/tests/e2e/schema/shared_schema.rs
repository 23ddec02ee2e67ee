//! The printed grants in a schema that also has the application's objects.

use crate::support::site::{Server, Site};

#[test]
fn grants_in_the_schema_public_name_only_postboxs_objects() {
    let site = Site::new(Server::Postgres).env("POSTBOX__SOURCE__SCHEMA", "public");
    let writer = format!("writer_{}", site.database);
    let relay = format!("relay_{}", site.database);

    // The application has a table and a function with names that postbox uses too.
    site.sql(
        "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC;
         CREATE TABLE users (password text);
         CREATE TABLE audit (secret text);
         CREATE FUNCTION publish(article integer) RETURNS integer RETURN 1;
         CREATE PROCEDURE refund_all() LANGUAGE sql AS 'SELECT 1'",
    );
    site.folder.ok(&["setup"]);

    let roles = format!("{writer},{relay}");
    site.sql(&site.folder.ok(&["setup", "outbox", "queue", "--print", "--roles", &roles]).stdout);

    for role in [&writer, &relay] {
        for statement in ["TABLE users", "TABLE audit", "SELECT publish(1)", "CALL refund_all()"] {
            let error = site.try_sql(&format!("SET ROLE {role}; {statement}")).unwrap_err();
            assert!(error.contains("permission denied"), "{role}, {statement}: {error}");
        }
    }

    site.sql(&format!("SET ROLE {writer}; SELECT declare_consumer('billing', '{{}}')"));
    site.sql(&format!("SET ROLE {writer}; SELECT publish('order', '1', 'order.placed', '{{}}'::json)"));

    let as_relay = format!("{}?options=-c%20role%3D{relay}", site.url);
    site.folder.clone().without_sink().env("DATABASE_URL", &as_relay).ok(&["relay", "--once"]);
    assert_eq!(site.number(&format!("SET ROLE {writer}; SELECT count(*) FROM take('billing', 1)")), 1);
}

mod mysql {
    use super::*;

    #[test]
    fn on_mariadb() {
        grants_in_the_applications_database_name_only_postboxs_objects(Server::MySql);
    }

    #[test]
    fn on_mysql_8() {
        grants_in_the_applications_database_name_only_postboxs_objects(Server::MySql8);
    }

    fn grants_in_the_applications_database_name_only_postboxs_objects(server: Server) {
        let site = Site::migrated(server).without_sink();
        let database = &site.database;
        let worker = format!("w_{database}");
        let relay = format!("r_{database}");

        site.sql(&format!(
            "CREATE TABLE users (password text);
             CREATE PROCEDURE refund_all() SELECT 1;
             CREATE USER {worker}, {relay}"
        ));
        let roles = format!("{worker},{relay}");
        site.folder.ok(&["setup", "requests"]);
        site.sql(&site.folder.ok(&["setup", "outbox", "queue", "requests", "--print", "--roles", &roles]).stdout);
        site.mysql().run(&relay, &format!("CALL {database}.request_expire()")).unwrap();

        for user in [&worker, &relay] {
            for statement in ["SELECT * FROM users", "CALL refund_all()"] {
                let error = site.mysql().run(user, &format!("USE {database}; {statement}")).unwrap_err();
                assert!(format!("{error:#}").contains("command denied"), "{user}, {statement}: {error:#}");
            }
        }

        site.mysql().run(&worker, &format!("CALL {database}.declare_consumer('billing', '{{}}'); COMMIT")).unwrap();
        site.publish("order.placed");

        let as_relay = site.url.replacen("root", &relay, 1);
        site.folder.clone().env("DATABASE_URL", &as_relay).ok(&["relay", "--once"]);
        assert_eq!(site.number("SELECT count(*) FROM postbox.queue"), 1);
    }
}

#[cfg(feature = "server-tests")]
#[test]
fn an_installation_on_mysql_drops_no_routine_of_the_application() {
    for routine in ["subscribe", "dispatch"] {
        let site = Site::new(Server::MySql);
        site.sql(&format!("CREATE PROCEDURE {routine}() SELECT 'mine'"));

        site.folder.run(&["setup"]).failed_with(1, &[&format!("already has routine {routine}")]);
        assert_eq!(site.value(&format!("CALL {routine}()")), "mine");
    }
}

#[test]
fn an_installation_on_postgres_replaces_no_function_of_the_application() {
    for function in ["wake()", "guard()", "complete(lease uuid)", "queue_enqueue(job text)"] {
        let site = Site::new(Server::Postgres).env("POSTBOX__SOURCE__SCHEMA", "public");
        site.sql(&format!("CREATE FUNCTION {function} RETURNS void LANGUAGE sql AS 'SELECT 42'"));

        site.folder.run(&["setup"]).failed_with(1, &["already exists", "choose another source.schema"]);
        let script = site.folder.ok(&["setup", "--print"]).stdout;
        assert!(site.try_sql(&script).unwrap_err().contains("already exists"), "{function}");
        assert_eq!(site.number("SELECT count(*) FROM pg_proc WHERE prosrc = 'SELECT 42'"), 1);
    }
}
