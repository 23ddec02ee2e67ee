//! `postbox init` accepts any domain and event names. The module `full_tier` also compiles and runs the code for such names.
//!
//! `Project::new` generates a project. `listing` returns the first code block in a language below a heading of its README.

use super::{AWKWARD, Project};
use crate::support::harness::Folder;

#[test]
fn names_are_kept_and_identifiers_adapt() {
    // The aggregate type is the name without its version and last dotted part, or else its first word. The table is its
    // plural, in ASCII.
    for (name, aggregate, table, constant, pascal) in [
        ("customer.created", "customer", "customers", "CUSTOMER_CREATED", "CustomerCreated"),
        ("transaction.authorized", "transaction", "transactions", "TRANSACTION_AUTHORIZED", "TransactionAuthorized"),
        ("OrderPlaced", "Order", "orders", "ORDER_PLACED", "OrderPlaced"),
        ("order.placed.v1", "order", "orders", "ORDER_PLACED_V1", "OrderPlacedV1"),
        (
            "payment-intent.succeeded",
            "payment-intent",
            "payment_intents",
            "PAYMENT_INTENT_SUCCEEDED",
            "PaymentIntentSucceeded",
        ),
        ("transação.concluída", "transação", "transacaos", "TRANSACAO_CONCLUIDA", "TransacaoConcluida"),
    ] {
        let type_name = &*format!("{pascal}Event");
        for (language, file, identifier) in [
            ("go", "events.go", type_name),
            ("java", "src/main/java/app/Events.java", type_name),
            ("python", "events.py", type_name),
            ("rust", "src/events.rs", constant),
            ("typescript", "events.ts", type_name),
        ] {
            let project = Project::new(&["--events", name, "--language", language]);
            let code = project.read(file);

            let expected = [identifier, &format!("\"{aggregate}\""), &format!("\"{name}\"")];
            assert!(expected.iter().all(|text| code.contains(text)), "{code}");
            assert!(project.listing("Publish events", language).contains(identifier));
            assert!(project.read("service.sql").contains(&format!("CREATE TABLE \"{table}\"")));
        }
    }
}

/// Publishes with the README's SQL, and routes with the generated configuration.
#[test]
fn names_reach_the_sink_unchanged() {
    // The generated route keeps an aggregate type such as `Order` as the topic, and simplifies one with special characters.
    for (name, aggregate, destination) in [
        ("OrderPlaced", "Order", "Order"),
        ("transação.concluída", "transação", "transacao"),
        (r#"it's "a" \ {{b}} `c`.d'); --"#, r#"it's "a" \ {{b}} `c`"#, "it_s_a_b_c"),
    ] {
        // `AWKWARD` lists event types that are hard to quote or to turn into identifiers.
        let events = format!("{name},{AWKWARD}");
        let project = Project::new(&["--events", &events, "--database", "sqlite", "--broker", "stdout"]);
        // Runs the README's setup commands. SQLite needs no server URL and no variables.
        project.set_up("", "");

        let database = rusqlite::Connection::open(project.home.file("project/shop.db")).unwrap();
        database.execute_batch(&project.listing("Publish events", "sql")).unwrap();

        let home = project.home.env("DATABASE_URL", "sqlite:project/shop.db");
        let relay = home.relay(&[]);
        // The README's example publishes the first event type, with `total` in its payload.
        let event: serde_json::Value = serde_json::from_str(&relay.stdout.wait_for("total")).unwrap();
        assert_eq!([&event["type"], &event["aggregate_type"], &event["destination"]], [name, aggregate, destination]);
        relay.stop();
    }
}

#[test]
fn any_domain_is_accepted() {
    let folder = Folder::new();
    folder.ok(&["init", "--domain", "../Ann's <Café> *24/7*"]);

    let readme = std::fs::read_to_string(folder.file("ann_s_cafe_24_7/README.md")).unwrap();
    assert!(readme.starts_with("# ../Ann's \\<Café\\> \\*24/7\\*\n"), "{readme}");
}
