//! Runs the projects that `postbox init` generates by following their READMEs, with various domains, languages and
//! sinks. Killing the service must neither lose nor duplicate an effect.

use crate::examples::{Door, Example, Service};
use crate::guide::listings;
use crate::harness::Folder;
use postbox_testkit::services::{Kafka, PgVersion, Postgres, free_port};
use std::path::Path;
use std::process::Command;

/// Gives the text a static lifetime.
fn leak(text: String) -> &'static str {
    Box::leak(text.into_boxed_str())
}

/// Turns the README's publish calls into a SQL script that uses sample values and rolls back.
fn calls(readme: &str) -> String {
    let calls = readme.split("writes your data:\n\n```\n").nth(1).unwrap().split("```").next().unwrap();
    let mut sql = "BEGIN;\n".to_owned();
    for call in calls.lines() {
        let mut call = call.split('"').nth(1).unwrap().to_owned();
        for (parameters, value) in [(["$1", "%s", "?"], "'42'"), (["$2", "%s", "?"], r#"'{"total": 10}'"#)] {
            let parameter = parameters.into_iter().find(|parameter| call.contains(parameter)).unwrap();
            call = call.replacen(parameter, value, 1);
        }
        sql += &format!("{call};\n");
    }
    sql + "ROLLBACK;\n"
}

/// Speeds up builds by omitting debug information and reusing one target directory.
fn cargo_environment() -> [(&'static str, String); 2] {
    let target = std::env::current_exe().unwrap().ancestors().nth(3).unwrap().join("starter");
    [("CARGO_TARGET_DIR", target.display().to_string()), ("CARGO_PROFILE_DEV_DEBUG", "0".into())]
}

/// Builds the Rust service together with the README's publish calls. Takes a minute or two.
fn build(folder: &Path, readme: &str) {
    let main = folder.join("src/main.rs");
    let calls = readme.split("writes your data:\n\n```\n").nth(1).unwrap().split("```").next().unwrap();
    let program = format!(
        "{}\npub async fn calls(mut tx: sqlx::Transaction<'_, sqlx::Postgres>, id: &str, data: Value) -> Result<(), Error> {{\n{calls}Ok(())\n}}\n",
        std::fs::read_to_string(&main).unwrap()
    );
    std::fs::write(main, program.replacen("\npub async fn calls", "\n#[allow(dead_code)]\npub async fn calls", 1))
        .unwrap();
    std::fs::write(folder.join("Cargo.lock"), include_str!("../../../../Cargo.lock")).unwrap(); // pins the versions
    let mut cargo = Command::new("cargo");
    let built = cargo.args(["build", "--quiet"]).current_dir(folder).envs(cargo_environment()).status();
    assert!(built.unwrap().success());
}

/// Generates a project, runs the crash test of the examples on it, and returns its DESIGN.md.
fn run_starter(aggregate: &str, many: &str, body: [&'static str; 2], sum: &'static str, answers: &[&str]) -> String {
    let home = Folder::new();
    home.ok(&[&["init", "starter"], answers].concat());
    let folder = home.file("starter");
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).unwrap();
    let readme = read("README.md");
    if !answers.contains(&"webhook") {
        Kafka::shared().create_topic(aggregate, 1, &[]).unwrap(); // a prerequisite in the README
    }
    let commands = listings(&readme, "sh").swap_remove(0);
    let (first, rest) = commands.split_once("postbox relay &\n").unwrap();
    let start = leak(rest.trim().to_owned());
    let is_rust = start == "cargo run";
    if is_rust {
        build(&folder, &readme);
    }

    let (server, brokers, database) =
        (Postgres::shared(PgVersion::V15), Kafka::shared().bootstrap(), format!("starter_{aggregate}"));
    let [port, events_port] = [free_port().unwrap(), free_port().unwrap()];
    let url = server.url(&database);
    let first = first.replace("shop", &database).replace("postgres://localhost/", &server.url(""));
    let ended =
        home.shell(&format!("set -e; cd starter; export POSTBOX__STREAM__MAIN__KAFKA__BROKERS={brokers}\n{first}"));
    assert_eq!(ended.code, Some(0), "{first}{}{}", ended.stdout, ended.stderr);
    if !is_rust {
        std::fs::write(home.file("calls.sql"), calls(&readme)).unwrap();
        let ended = home.shell(&format!("psql -v ON_ERROR_STOP=1 '{url}' -f calls.sql"));
        assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    }
    let rules = home.shell("promtool check rules starter/alerts.yml");
    assert_eq!(rules.code, Some(0), "{}{}", rules.stdout, rules.stderr);
    let dead = read("alerts.yml").split("alert: PostboxEventDead").nth(1).unwrap().to_owned();
    let severity = if answers.contains(&"relaxed") { "warning" } else { "critical" };
    assert!(dead.split("severity: ").nth(1).unwrap().starts_with(severity), "{dead}");
    let relay = Folder::new().env("DATABASE_URL", &url);
    for name in ["postbox.toml", "webhook.secret"] {
        if folder.join(name).exists() {
            std::fs::copy(folder.join(name), relay.file(name)).unwrap();
        }
    }
    let mut environment = vec![
        ("DATABASE_URL", url.clone()),
        ("JDBC_URL", url.replace("postgres://postgres@", "jdbc:postgresql://") + "?user=postgres"),
        ("PORT", port.to_string()),
        ("EVENTS_PORT", events_port.to_string()),
    ];
    environment.extend(cargo_environment());
    let relay = if folder.join("webhook.secret").exists() {
        environment.push(("WEBHOOK_SECRET", read("webhook.secret").trim().into()));
        relay.env("POSTBOX__STREAM__MAIN__WEBHOOK__URL", &format!("http://127.0.0.1:{events_port}"))
    } else {
        environment.push(("KAFKA", brokers.clone()));
        relay.env("POSTBOX__STREAM__MAIN__KAFKA__BROKERS", &brokers)
    };
    let example = Example {
        start,
        folder: leak(folder.display().to_string()),
        path: leak(format!("/{many}")),
        body,
        made: leak(format!("SELECT count(*), sum({}), (SELECT count(*) FROM postbox.audit) FROM {many}", body[1])),
        sum,
    };
    let service = Service::new((example.folder, start), environment, Door { port, url });
    example.is_whole_in((relay, database, service));
    read("DESIGN.md")
}

/// The tests of the examples cover the other sink.
#[test]
fn a_starter_in_python_for_webhooks() {
    let answers =
        ["--domain", "billing", "--events", "invoice.issued,invoice.paid", "--order", "relaxed", "--broker", "webhook"];
    let design = run_starter("invoice", "invoices", ["customer", "total"], "SELECT sum(total) FROM spent", &answers);
    assert!(design.contains("# Event design for billing") && design.contains("dead = \"skip\""), "{design}");
}

#[test]
fn a_starter_in_go_for_webhooks() {
    let answers = ["--domain", "club", "--events", "order.given", "--language", "go", "--broker", "webhook"];
    let design = run_starter("order", "orders", ["purpose", "amount"], "SELECT sum(amount) FROM paid", &answers);
    assert!(design.contains("one request at a time"), "{design}");
}

#[test]
fn a_starter_in_typescript_for_kafka() {
    let answers = [
        ["--domain", "fleet", "--events", "delivery.begun", "--language", "typescript"],
        ["--broker", "kafka", "--volume", "5000", "--retention", "60d"],
    ];
    let answers = answers.concat();
    let design = run_starter("delivery", "deliveries", ["customer", "total"], "SELECT sum(total) FROM spent", &answers);
    assert!(design.contains("82 days") && design.contains("hundreds of rows"), "{design}");
    assert!(design.contains("its partition waits"), "{design}");
}

#[test]
fn a_starter_in_java_for_webhooks() {
    let answers = ["--domain", "museum", "--events", "ticket.sold", "--language", "java", "--broker", "webhook"];
    run_starter("ticket", "tickets", ["customer", "total"], "SELECT sum(total) FROM spent", &answers);
}

#[test]
fn a_starter_in_rust_for_webhooks() {
    let answers = ["--domain", "farm", "--events", "harvest.sold", "--language", "rust", "--broker", "webhook"];
    run_starter("harvest", "harvests", ["customer", "total"], "SELECT sum(total) FROM spent", &answers);
}

/// The examples compile with the workspace's dependency versions, so a generated project must use the same ones.
#[test]
fn a_starter_in_rust_is_an_example_and_names_what_that_needs() {
    let workspace: toml::Table = include_str!("../../../../Cargo.toml").parse().unwrap();
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../postbox-consumer/examples");
    for (broker, example) in [("kafka", "orders.rs"), ("webhook", "orders_webhook.rs")] {
        let folder = Folder::new();
        folder.ok(&[
            "init",
            "a",
            "--language",
            "rust",
            "--broker",
            broker,
            "--events",
            "order.placed",
            "--order",
            "relaxed",
        ]);
        let read = |name: &str| std::fs::read_to_string(folder.file(name)).unwrap();
        let program = read("a/src/main.rs");
        let example = std::fs::read_to_string(examples.join(example)).unwrap();
        assert_eq!(program.replace("order.create", "order.place"), example);
        for (name, needed) in read("a/Cargo.toml").parse::<toml::Table>().unwrap()["dependencies"].as_table().unwrap() {
            assert!(program.contains(&format!("{}::", name.replace('-', "_"))), "{name} is not used");
            let version = |of: &toml::Value| of.get("version").unwrap_or(of).as_str().map(ToOwned::to_owned);
            match needed.get("path") {
                Some(path) => assert!(Path::new(path.as_str().unwrap()).join("Cargo.toml").exists()),
                None => {
                    let ours = version(&workspace["workspace"]["dependencies"][name]).unwrap();
                    assert!(ours.starts_with(&version(needed).unwrap()), "{name} {ours}");
                }
            }
        }
    }
}

#[test]
fn a_strict_starter_in_rust_gives_no_event_up() {
    let folder = Folder::new();
    folder.ok(&["init", "a", "--language", "rust", "--broker", "kafka", "--order", "strict"]);
    let read = |name: &str| std::fs::read_to_string(folder.file(name)).unwrap();
    assert!(read("a/src/main.rs").contains(".attempts_max(u32::MAX)"));
    let program = read("a/src/main.rs").replace("order.create", "order.place");
    let rest = |text: &str| text.lines().filter(|line| !line.contains(".attempts_max(")).collect::<Vec<_>>().join("\n");
    assert_eq!(rest(&program), rest(include_str!("../../../postbox-consumer/examples/orders.rs")));
    assert!(read("a/DESIGN.md").contains("its aggregate waits"));
}

#[test]
fn what_no_flag_says_is_asked_on_a_terminal() {
    let folder = Folder::new();
    let typed = r"club\nkafka\ngo\n\nmany\n5000\nrelaxed\n\n";
    let ended = folder.shell(&format!("printf '{typed}' | script -qec 'postbox init' /dev/null"));
    assert_eq!(ended.code, Some(0), "{ended:?}");
    for expected in ["(business domain) [shop]", "use a number from 1 to 1000000", "files in club"] {
        assert!(ended.stdout.contains(expected), "{}", ended.stdout);
    }
    let read = |name: &str| std::fs::read_to_string(folder.file("club").join(name)).unwrap();
    assert!(read("postbox.toml").contains("dead = \"skip\"") && read("service.go").contains("payment.taken"));
}

#[test]
fn a_starter_overwrites_nothing_and_says_what_it_cannot_be() {
    let folder = Folder::new();
    folder.ok(&["init", "--language", "java"]);
    assert!(std::fs::read_to_string(folder.file("shop/README.md")).unwrap().contains("mvn compile exec:java"));
    folder.run(&["init"]).failed_with(2, &["shop is not empty", "postbox init FOLDER"]);
    for name in ["return", "customer", "pass", "reference", "box", "kafka"] {
        folder.run(&["init", "a", "--events", &format!("{name}.begun")]).failed_with(2, &[&format!("shop_{name}")]);
    }
    folder.ok(&["init", "b", "--language", "typescript"]);
    // These names contain another sink's name, match a standard Python module, and end in a Go build constraint.
    folder.ok(&["init", "c", "--events", "shop_webhook.sent"]);
    let read = |name: &str| std::fs::read_to_string(folder.file(name)).unwrap();
    assert!(read("c/service.py").contains("from kafka_events") && read("c/service.py").contains("'shop_webhook.sent'"));
    assert!(read("c/kafka_events.py").contains("\"shop_webhook\""));
    folder.ok(&["init", "d", "--events", "collection.opened"]);
    folder.ok(&["init", "e", "--events", "shop_window.opened", "--language", "go"]);
    assert!(!folder.file("d/collections.py").exists() && !folder.file("e/shop_windows.go").exists());
    assert!(read("d/service.py").contains("/collections") && read("e/service.go").contains("/shop_windows"));
    folder.run(&["init", "--domain", ""]).failed_with(2, &["invalid domain"]);
    assert!(!folder.file("a").exists());
}
