//! The SQL functions take the argument types that applications have, and their overloads change no existing call.
//!
//! The SQLSTATE PB004 reports a missing argument, and PB008 an id that is too long for its index.

use crate::db::Db;
use postbox::schema::POSTGRES;
use postbox::{Inbox, Outbox};
use postbox_testkit::services::{PgVersion, Postgres};
use tokio_postgres::Client;
use tokio_postgres::types::Type;

const UUID: &str = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b";

/// jsonb would reorder the keys and remove the spaces.
const JSON: &str = r#"{"b":  1, "a": 2}"#;

/// 4,000 characters that do not compress.
const LONG_ID: &str = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 125) n)";

async fn column(client: &Client, sql: &str) -> Vec<String> {
    client.query(sql, &[]).await.expect(sql).iter().map(|row| row.get(0)).collect()
}

#[tokio::test]
async fn ids_of_any_type_need_no_cast() {
    let uuid = format!("'{UUID}'::uuid");
    for version in PgVersion::tested() {
        let client = Db::fresh(version).await.client().await;
        // The large id is 2^53 + 1, which a conversion through a float would round.
        for (id, text) in [("7", "7"), ("9007199254740993", "9007199254740993"), ("8::numeric", "8"), (&uuid, UUID)] {
            let sql = format!(
                "SELECT postbox.publish('order', {id}, 'placed', '{JSON}', aggregate_seq => postbox.next_seq('order', {id}));
                 SELECT postbox.publish(event_type => 'deleted', aggregate_id => {id}, aggregate_type => 'order'::varchar);
                 SELECT postbox.audit('order', {id}, 'placed', '{JSON}'), postbox.accept_newer('search', 'order', {id}, 1)"
            );
            client.batch_execute(&sql).await.expect(id);

            let found = format!(
                "SELECT unnest(ARRAY[
                   (SELECT string_agg(coalesce(payload::text, event_type), ' ' ORDER BY id)
                    FROM postbox.outbox
                    WHERE aggregate_id = '{text}'),
                   (SELECT data::text FROM postbox.audit WHERE entity_id = '{text}'),
                   postbox.next_seq('order', '{text}')::text, postbox.accept_newer('search', 'order', '{text}', 1)::text,
                   postbox.accept_in_order('search', 'order', {id}, 2, {uuid})])"
            );
            // The typed id and its text name the same aggregate. So its next number is 2, version 1 is no longer new, and
            // event 2 is next in order.
            assert_eq!(column(&client, &found).await, [&format!("{JSON} deleted"), JSON, "2", "false", "apply"]);
        }

        let error = client.batch_execute("SELECT postbox.publish('order', NULL::bigint, 'placed')").await.unwrap_err();
        assert_eq!(error.code().unwrap().code(), "PB004");
    }
}

#[tokio::test]
async fn jsonb_needs_no_cast() {
    for version in PgVersion::tested() {
        let client = Db::fresh(version).await.client().await;
        let data = "jsonb_build_object('total', 10)";
        let sql = format!(
            "SELECT postbox.publish('order', '1', 'placed', {data}), postbox.audit('order', '1', 'placed', {data});
             SELECT postbox.publish('order', 2, 'placed', payload => {data}, destination => 'x'),
               postbox.audit('order', 2, 'placed', {data});
             SELECT postbox.begin_request('place', 'key', 'hash');
             SELECT postbox.finish_request('place', 'key', {data})"
        );
        client.batch_execute(&sql).await.unwrap();

        let stored = "SELECT payload::text FROM postbox.outbox
                      UNION ALL SELECT data::text FROM postbox.audit
                      UNION ALL SELECT response::text FROM postbox.request";
        assert_eq!(column(&client, stored).await, [r#"{"total": 10}"#; 5]);
    }
}

/// Each overloaded function, and `accept`, with the names and types of the leading parameters.
const FUNCTIONS: &[(&str, &[(&str, Type)])] = &[
    (
        "publish",
        &[
            ("aggregate_type", Type::TEXT),
            ("aggregate_id", Type::TEXT),
            ("event_type", Type::TEXT),
            ("payload", Type::JSON),
        ],
    ),
    ("next_seq", &[("aggregate_type", Type::TEXT), ("aggregate_id", Type::TEXT)]),
    ("accept", &[("consumer", Type::TEXT), ("event_id", Type::UUID)]),
    (
        "accept_newer",
        &[("consumer", Type::TEXT), ("aggregate_type", Type::TEXT), ("aggregate_id", Type::TEXT), ("seq", Type::INT8)],
    ),
    (
        "accept_in_order",
        &[
            ("consumer", Type::TEXT),
            ("aggregate_type", Type::TEXT),
            ("aggregate_id", Type::TEXT),
            ("seq", Type::INT8),
            ("event_id", Type::UUID),
        ],
    ),
    ("audit", &[("entity", Type::TEXT), ("id", Type::TEXT), ("action", Type::TEXT), ("data", Type::JSON)]),
    ("finish_request", &[("operation", Type::TEXT), ("key", Type::TEXT), ("response", Type::JSON)]),
];

/// Every way in which drivers declare these parameters: without a type (like literals), exactly, or as JDBC's varchar.
/// `integer` stands for a type that someone has made implicitly convertible to text.
fn declarations(parameters: &[(&str, Type)]) -> Vec<Vec<Type>> {
    let mut combinations: Vec<Vec<Type>> = vec![vec![]];
    for (index, (_, exact)) in parameters.iter().enumerate() {
        let mut choices = vec![Type::UNKNOWN, exact.clone()];
        if *exact == Type::TEXT {
            choices.push(Type::VARCHAR);
            // The second parameter is the id in `publish`, `next_seq` and `audit`.
            if index == 1 {
                choices.push(Type::INT4);
            }
        }

        let mut extended = Vec::new();
        for head in &combinations {
            for last in &choices {
                extended.push([&head[..], std::slice::from_ref(last)].concat());
            }
        }
        combinations = extended;
    }
    combinations
}

/// A view records the function that a call resolves to, and a prepared statement the inferred types.
#[tokio::test]
async fn calls_of_version_1_resolve_as_before() {
    for version in PgVersion::tested() {
        let client = Db::fresh(version).await.client().await;
        client.batch_execute("CREATE CAST (integer AS text) WITH INOUT AS IMPLICIT").await.unwrap();

        let mut views = 0;
        for (function, parameters) in FUNCTIONS {
            for (declared, named) in declarations(parameters).iter().flat_map(|types| [(types, false), (types, true)]) {
                let call = |value: &dyn Fn(usize) -> String| {
                    let name = |n: usize| if named { format!("{} => ", parameters[n].0) } else { String::new() };
                    let arguments = Vec::from_iter((0..parameters.len()).map(|n| name(n) + &value(n)));
                    format!("SELECT postbox.{function}({})::text", arguments.join(", "))
                };

                let sql = call(&|n| format!("${}", n + 1));
                let statement = client.prepare_typed(&sql, declared).await.expect(&sql);
                for ((inferred, declared), (_, exact)) in statement.params().iter().zip(declared).zip(*parameters) {
                    assert_eq!(inferred, if *declared == Type::UNKNOWN { exact } else { declared }, "{sql}");
                }

                let sql = call(&|n| format!("NULL::{}", declared[n]).replace("::unknown", ""));
                views += 1;
                client.batch_execute(&format!("CREATE VIEW call_{views} AS {sql}")).await.expect(&sql);
            }
        }

        // Only the added overloads have a domain as their first parameter's type, and no view may use one.
        let overloads = "
            SELECT count(*) FILTER (WHERE t.typtype = 'd'), count(*)
            FROM pg_depend d
            JOIN pg_rewrite r ON d.classid = 'pg_rewrite'::regclass AND r.oid = d.objid AND r.ev_class::regclass::text ~ '^call_'
            JOIN pg_proc p ON d.refclassid = 'pg_proc'::regclass AND p.oid = d.refobjid
            JOIN pg_type t ON t.oid = p.proargtypes[0]";
        let row = client.query_one(overloads, &[]).await.unwrap();
        assert_eq!((row.get::<_, i64>(0), row.get::<_, i64>(1)), (0, views));
    }
}

#[tokio::test]
async fn an_overlong_id_is_reported_with_the_limit() {
    // In each call, the other parts of the key have one byte together. That gives 4,001 bytes with `LONG_ID`, and
    // exactly the limit with 2,599 of its characters.
    let calls = [
        "next_seq('o', ID)",
        "publish('p', ID, 'placed', aggregate_seq => 0)",
        "accept_newer('c', '', ID, 0)",
        "accept_in_order('d', '', ID, 1, gen_random_uuid())",
        "audit('o', ID, 'placed')",
    ];

    for version in PgVersion::tested() {
        let mut client = Db::fresh(version).await.client().await;
        for call in calls {
            let with = |id: &str| format!("SELECT postbox.{}", call.replace("ID", id));
            let error = client.batch_execute(&with(LONG_ID)).await.expect_err(call);
            let error = error.as_db_error().unwrap();
            assert_eq!(error.code().code(), "PB008", "{call}");
            assert!(error.message().contains("4001 bytes together, over the limit of 2600"), "{error}");

            client.batch_execute(&with(&format!("left({LONG_ID}, 2599)"))).await.expect(call);
        }
        // Only an event with `aggregate_seq` needs an entry in the index of `sequence`.
        client.batch_execute(&format!("SELECT postbox.publish('order', {LONG_ID}, 'not numbered')")).await.unwrap();

        let id = column(&client, LONG_ID).await.remove(0);
        let error = postbox::next_seq(&client.transaction().await.unwrap(), "order", &id).await.unwrap_err();
        assert!(error.sqlstate() == Some("PB008") && error.to_string().contains("2600"), "{error}");

        let tx = client.transaction().await.unwrap();
        let error = Inbox::new("search").accept_newer(&tx, ("order", &id), 1).await.unwrap_err();
        assert!(error.sqlstate() == Some("PB008") && error.to_string().contains("2600"), "{error}");
    }
}

/// `PUBLIC` may execute no function here, so the role cannot call those that the upgrade adds. An id above the stated limit
/// must also keep working if it compresses enough to fit into the index.
#[tokio::test]
async fn an_existing_role_loses_nothing_in_the_upgrade() {
    let db = Db { url: Postgres::shared(PgVersion::installed()).create_database() };
    let client = db.client().await;
    // Roles are shared by the whole server, so this one takes the database's unique name.
    let role = db.url.rsplit('/').next().unwrap();
    let steps = |first: bool| -> String {
        let all = POSTGRES.iter().flat_map(|part| part.steps);
        all.filter(|step| (step.version == 1) == first).map(|step| step.sql("postbox")).collect()
    };

    // Version 1 had these functions too, but a later migration installs their present form.
    let grant_moved = format!(
        "DO $$ DECLARE moved regprocedure; BEGIN
           FOR moved IN
             SELECT oid
             FROM pg_proc
             WHERE pronamespace = 'postbox'::regnamespace
               AND proname ~ '^(publish|next_seq|use_seq|headers_valid|accept_newer|accept_in_order|inbox_expire|audit)$'
               AND NOT EXISTS (SELECT FROM pg_type WHERE oid = ANY (proargtypes) AND typtype = 'd')
           LOOP
             EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO {role}', moved);
           END LOOP;
         END $$;"
    );

    let setup = format!(
        "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
         CREATE SCHEMA postbox;
         {install}
         CREATE ROLE {role};
         GRANT USAGE ON SCHEMA postbox TO {role};
         GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA postbox TO {role};
         GRANT SELECT, INSERT, UPDATE ON postbox.outbox, postbox.inbox_position, postbox.audit TO {role};
         {upgrade}
         {grant_moved}
         SET ROLE {role}",
        install = steps(true),
        upgrade = steps(false)
    );
    client.batch_execute(&setup).await.unwrap();

    let calls = format!(
        "SELECT unnest(ARRAY[
           postbox.next_seq('a', id)::text,
           postbox.publish('b', id, 't', event_id => '{UUID}', aggregate_seq => 0)::text,
           postbox.accept_newer('c', 'a', id, 0)::text,
           postbox.accept_in_order('d', 'a', id, 1, '{UUID}'),
           postbox.audit('a', id, 'b')::text])
         FROM unnest(ARRAY['42', repeat('x', 4000)]) id"
    );
    // Each of the two ids gives one result per call. `audit` returns void, whose text is empty.
    assert_eq!(column(&client, &calls).await, ["1", UUID, "true", "apply", ""].repeat(2));
}

#[tokio::test]
async fn published_reads_headers_that_are_not_strings() {
    let mut client = Db::fresh(PgVersion::installed()).await.client().await;
    let tx = client.transaction().await.unwrap();
    let insert = r#"INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, headers)
        VALUES ('order', '1', 'placed', '{"a": "text", "b": 7, "c": null}')"#;
    tx.batch_execute(insert).await.unwrap();

    let headers = Outbox::default().published(&tx).await.unwrap().remove(0).headers;
    assert_eq!(headers, [("a".to_owned(), "text".to_owned()), ("b".to_owned(), "7".to_owned())].into());
}
