//! Runs the manual's code blocks as written.
//! The runbook has its own tests, which first reproduce each failure.

use crate::support::harness::{Folder, POSTBOX, Running, until};
use crate::support::site::{Server, Site};
use postbox_testkit::services::{Kafka, MariaDb};
use std::process::{Command, Stdio};

/// Returns the page's code blocks in `language`. Panics if there are none.
pub(crate) fn listings<'p>(page: &'p str, language: &str) -> Vec<&'p str> {
    let begin = format!("```{language}\n");
    let all: Vec<&str> = page.split(&*begin).skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert!(!all.is_empty());
    all
}

/// Runs `sql` through psql, as a reader would, and returns the output.
fn psql(folder: &Folder, url: &str, sql: &str) -> String {
    std::fs::write(folder.file("listing.sql"), sql).unwrap();
    let ended = folder.shell(&format!("psql -v ON_ERROR_STOP=1 '{url}' -f listing.sql"));
    assert_eq!(ended.code, Some(0), "{sql}: {}", ended.stderr);
    ended.stdout
}

/// Runs a script whose last line starts a relay. Once the relay holds its lease, Ctrl-C must stop it cleanly.
fn run_until_interrupted(folder: &Folder, script: &str) {
    let (setup, relay) = script.trim_end().rsplit_once('\n').unwrap_or(("", script));
    let programs = std::path::Path::new(POSTBOX).parent().unwrap();
    let mut shell = Command::new("sh");
    // With `exec`, the signal reaches the relay instead of the shell. `env` accepts variables at the start of the line.
    shell.args(["-ec", &format!("{setup}\nexec env {relay}")]).current_dir(folder.path());
    shell.env_clear().env("PATH", format!("{}:/usr/bin:/bin", programs.display()));
    shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());

    let mut relay = Running::new(shell.spawn().unwrap());
    relay.stderr.wait_for("lease acquired");
    relay.signal("INT");
    assert_eq!(relay.wait(), 0, "{script}: {}", relay.stderr.text());
}

#[test]
fn the_guides_sql_runs() {
    for path in ["docs/libraries/postgresql.md", "docs/concepts/ordering.md"] {
        let page = postbox_testkit::page(path);
        let site = Site::new(Server::Postgres);
        let url = site.url.clone();
        site.folder.ok(&["migrate", "outbox", "inbox"]);
        // The listings assume these tables of the application.
        psql(
            &site.folder,
            &url,
            "CREATE TABLE orders (id int, state text, total int); CREATE TABLE spent (customer text PRIMARY KEY, total int)",
        );

        for sql in listings(page, "sql") {
            psql(&site.folder, &url, sql);
        }
    }
}

#[test]
fn the_guides_configurations_are_read() {
    for path in [
        "docs/sinks/streams.md",
        "SEMANTICS.md",
        "docs/operate/monitoring.md",
        "docs/consume/receivers.md",
        "docs/sinks/registry.md",
        "docs/sinks/amqp.md",
        "docs/sinks/eventbridge.md",
        "docs/sinks/pubsub.md",
        "docs/sinks/kafka.md",
        "docs/sinks/nats.md",
        "docs/sinks/postgres.md",
        "docs/sinks/queue.md",
        "docs/sinks/rabbitmq.md",
        "docs/sinks/redis.md",
        "docs/sinks/sns.md",
        "docs/sinks/sqs.md",
    ] {
        let page = postbox_testkit::page(path);
        for listing in listings(page, "toml") {
            let folder = Folder::with_config(listing);
            let ended = folder.run(&["config", "print"]);
            assert_eq!(ended.code, Some(0), "{listing}{}", ended.stderr);
        }
    }
}

#[test]
fn the_retention_commands_work() {
    let page = postbox_testkit::page("docs/operate/retention.md");
    let [replay, search] = &listings(page, "sh")[..] else { panic!("unexpected number of shell blocks") };

    // Without a configuration, postbox uses SQLite in `postbox.db`, and the relay prints its events.
    let folder = Folder::new();
    folder.ok(&["migrate"]);
    folder.ok(&["publish", "order", "42", "order.placed", "{\"total\": 10}"]);
    let relay = folder.relay(&[]);
    relay.stdout.wait_for("order.placed");
    until("it is published", || folder.json(&["status", "--json"])[0]["pending"] == 0);

    for line in replay.lines() {
        assert_eq!(folder.shell(line).code, Some(0), "{line}");
    }
    // The block's first command is a dry run, so the event is printed only once more.
    relay.stdout.wait_until(|lines| lines.len() == 2);
    relay.stop();

    // A file in the archive's format.
    let archived = r#"{"aggregate_id":"42","payload":"{\"total\": 10}"}"#;
    folder.shell(&format!("mkdir 2026-12; echo '{archived}' | gzip > 2026-12/shop.jsonl.gz"));
    assert!(folder.shell(search).stdout.contains("\"total\": 10"), "{search}");
}

#[test]
fn the_inbox_commands_create_the_tables() {
    let page = postbox_testkit::page("docs/consume/inbox.md");
    let [postgres, mysql] = &listings(page, "sh")[..] else { panic!("unexpected number of shell blocks") };

    let ended = Site::new(Server::Postgres).folder.shell(postgres);
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);

    // The listing creates the database `postbox`, so it needs a server of its own. A shell function points `mysql` there.
    let server = MariaDb::start().unwrap();
    let client = format!("mysql() {{ mariadb --no-defaults -h127.0.0.1 -P{} -uroot; }}", server.port());
    let ended = Folder::new().shell(&format!("{client}\n{mysql}"));
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    assert_eq!(ended.stderr, "");
    assert_eq!(server.run("root", "SELECT count(*) FROM postbox.inbox").unwrap(), "0");
}

#[test]
fn the_relay_and_prometheus_listings_work() {
    let page = postbox_testkit::page("docs/operate/relay.md");
    let folder = Folder::new();
    for line in listings(page, "sh")[0].lines() {
        run_until_interrupted(&folder, line);
        assert!(folder.file("postbox.db").exists());
    }

    let monitoring = postbox_testkit::page("docs/operate/monitoring.md");
    std::fs::write(folder.file("prometheus.yml"), listings(monitoring, "yaml")[0]).unwrap();
    std::fs::write(folder.file("postbox.yml"), include_str!("../../../../../deploy/alerts/postbox.yml")).unwrap();
    let ended = folder.shell("promtool check config prometheus.yml");
    assert_eq!(ended.code, Some(0), "{}{}", ended.stdout, ended.stderr);
}

/// Runs the setup commands that all examples share.
#[test]
fn the_examples_setup_creates_tables_and_runs_a_relay() {
    let page = postbox_testkit::page("examples/README.md");
    let site = Site::new(Server::Postgres);
    let topic = crate::kafka::topic_name();
    Kafka::shared().create_topic(&topic, 1, &[]).unwrap();

    let config = listings(page, "toml")[0].replace("localhost:9092", &Kafka::shared().bootstrap());
    site.write_config(&config.replace("\"order\"", &format!("{topic:?}")));
    // Other tests share the broker, so the consumer group needs a unique name too.
    let site = site.env("POSTBOX__RECEIVE__BILLING__GROUP", &topic);

    let commands = listings(page, "sh")[0].replace("postgres://localhost/shop", &site.url);
    run_until_interrupted(&site.folder, &commands);
}

#[test]
fn the_orm_examples_publish_full_tier() {
    let page = postbox_testkit::page("examples/README.md");
    let [drizzle, prisma] = &listings(page, "ts")[..] else { panic!("unexpected number of code blocks") };
    let site = Site::new(Server::Postgres);
    site.folder.ok(&["migrate"]);

    let write = |name: &str, text: &str| std::fs::write(site.folder.file(name), text).unwrap();
    write("package.json", r#"{"type": "module"}"#);
    write(
        "schema.prisma",
        "generator client {\n  provider = \"prisma-client\"\n  output = \"./gen\"\n}\n\
         datasource db {\n  provider = \"postgresql\"\n}\n\
         model Orders {\n  id Int @id\n}\n",
    );

    let data = "const [id, data] = [\"42\", { total: 10 }];\n";
    write(
        "drizzle.ts",
        &format!(
            "import {{ drizzle }} from \"drizzle-orm/node-postgres\";\nimport {{ sql }} from \"drizzle-orm\";\n\
         const db = drizzle(process.env.DATABASE_URL);\n{data}{drizzle}process.exit(0);\n"
        ),
    );
    write(
        "prisma.ts",
        &format!(
            "import {{ PrismaClient }} from \"./gen/client\";\nimport {{ PrismaPg }} from \"@prisma/adapter-pg\";\n\
         const prisma = new PrismaClient({{ adapter: new PrismaPg({{ connectionString: process.env.DATABASE_URL }}) }});\n\
         {data}{prisma}process.exit(0);\n"
        ),
    );

    let packages = "drizzle-orm@0.45 pg@8 prisma@7 @prisma/client@7 @prisma/adapter-pg@7 tsx@4";
    let run = format!(
        "npm install --no-audit --no-fund --loglevel=error {packages} && npx prisma generate --schema schema.prisma \
         && npx tsx drizzle.ts && npx tsx prisma.ts"
    );
    let url = &site.url;
    let ended = Command::new("sh").args(["-c", &run]).current_dir(site.folder.path()).env("DATABASE_URL", url).output();
    let ended = ended.unwrap();

    let stdout = String::from_utf8_lossy(&ended.stdout);
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{stdout}{stderr}");
    assert_eq!(site.sql("SELECT count(*) FROM postbox.outbox"), [["2"]]);
}
