//! Runs the commands of docs/guide/frameworks.md in copies of examples/frameworks, and compares the page with the files.

use crate::guide::listings;
use crate::harness::{Folder, eventually};
use crate::postgres::execute;
use crate::toolchains;
use postbox_testkit::brokers::Target;
use postbox_testkit::brokers::rabbitmq::{self, RabbitMq};
use postbox_testkit::services::{PgVersion, Postgres};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const PAGE: &str = include_str!("../../../../docs/guide/frameworks.md");
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The shell blocks under a heading.
fn commands(heading: &str) -> Vec<&'static str> {
    listings(PAGE.split("\n## ").find(|section| section.lines().next() == Some(heading)).expect(heading), "sh")
}

/// A copy of a recipe, with an empty database whose owner is not a superuser.
struct Recipe {
    folder: Folder,
    database: String,
}

impl Recipe {
    fn new(name: &str) -> Recipe {
        let (folder, url) = (Folder::new(), Postgres::shared(PgVersion::V15).create_database());
        let database = url.rsplit('/').next().unwrap().to_owned();
        execute(
            &database,
            &format!("CREATE ROLE {database} LOGIN CREATEDB; ALTER DATABASE {database} OWNER TO {database}"),
        );
        let copy = format!(
            "cd '{ROOT}/examples/frameworks/{name}' && git ls-files -co --exclude-standard | xargs cp --parents -t '{}'",
            folder.path().display()
        );
        assert!(Command::new("sh").args(["-c", &copy]).status().unwrap().success());
        // The binary under test is an installed one if TEST_RELAY names it.
        let binary = std::env::var_os("TEST_RELAY").map_or(env!("CARGO_BIN_EXE_postbox").into(), PathBuf::from);
        std::fs::create_dir(folder.file(".bin")).unwrap();
        std::os::unix::fs::symlink(binary.canonicalize().unwrap(), folder.file(".bin/postbox")).unwrap();
        Recipe { folder, database }
    }

    /// Package managers need this machine's environment. Only the page's addresses are replaced.
    fn shell(&self, commands: &str) -> Command {
        let (database, port) = (&self.database, Postgres::shared(PgVersion::V15).port());
        let commands = commands
            .replace("shop@localhost/shop", &format!("{database}@127.0.0.1:{port}/{database}"))
            .replace("localhost/shop?user=shop", &format!("127.0.0.1:{port}/{database}?user={database}"));
        let mut shell = toolchains::shell(&format!("PATH=\"$PWD/.bin:$PATH\"\n{commands}"));
        shell.current_dir(self.folder.path());
        shell
    }

    /// Returns everything that the commands printed.
    fn run(&self, commands: &str) -> String {
        toolchains::run(&mut self.shell(commands))
    }

    /// Runs a section's commands. Their output must show that the framework's tests ran.
    fn check(name: &str, heading: &str, test_summary: &str) -> Recipe {
        let recipe = Recipe::new(name);
        let printed = recipe.run(commands(heading)[0]);
        assert!(printed.contains(test_summary), "{printed}");
        // `check` verifies the checksums and objects that the framework's migration tool installed.
        recipe.run("DATABASE_URL=postgres://shop@localhost/shop postbox check");
        recipe
    }
}

#[test]
fn the_pages_code_is_that_of_the_recipes() {
    let pieces: Vec<&str> = PAGE.split("```").collect();
    let mut compared = 0;
    for pair in pieces.chunks_exact(2) {
        let (language, code) = pair[1].split_once('\n').unwrap();
        if language != "sh" {
            let link = pair[0].rsplit("](../../").next().unwrap().split(')').next().unwrap();
            let file = std::fs::read_to_string(Path::new(ROOT).join(link)).expect(link);
            assert!(file.contains(code), "{link} does not contain:\n{code}");
            compared += 1;
        }
    }
    assert!(compared >= 8, "each recipe shows its code and its test");
}

/// Django's migration runs the printed script, and its ORM inserts an event with only the writer role's privileges.
#[test]
fn full_tier_django_recipe() {
    let recipe = Recipe::check("django", "Django", "Ran 3 tests");
    let database = &recipe.database;
    let environment = format!("{}\n. .venv/bin/activate", commands("Django")[0].lines().next().unwrap());
    let grants =
        recipe.run(&format!("{environment}\npostbox migrate --print --roles writer_{database},relay_{database}"));
    execute(database, &format!("{grants} GRANT writer_{database} TO {database}"));
    let create = "from shop.models import OutboxEvent; \
        OutboxEvent.objects.create(aggregate_type='order', aggregate_id='1', event_type='created', payload={'a': 1})";
    recipe.run(&format!("{environment}\nPGOPTIONS=-crole=writer_{database} python manage.py shell -c \"{create}\""));
    assert_eq!(execute(database, "SELECT payload FROM postbox.outbox"), [[Some(r#"{"a": 1}"#.into())]]);
}

#[test]
fn full_tier_sqlalchemy_recipe() {
    Recipe::check("sqlalchemy", "SQLAlchemy and Alembic", "1 passed");
}

#[test]
fn full_tier_drizzle_recipe() {
    Recipe::check("drizzle", "Drizzle", "pass 1");
}

#[test]
fn full_tier_spring_recipe() {
    Recipe::check("spring", "Spring and Flyway", "Tests run: 1, Failures: 0");
}

#[test]
fn full_tier_django_delivers_to_rabbitmq() {
    let (recipe, broker) = (Recipe::new("django"), RabbitMq::shared().unwrap());
    let [prepare, relay] = commands("Deliver the events")[..] else { panic!("unexpected number of shell blocks") };
    // The downloads run first and without a deadline, so the session finds its packages installed.
    let lines = commands("Django")[0].lines().chain(prepare.lines());
    recipe.run(&Vec::from_iter(lines.filter(|line| line.contains("pip install"))).join("\n"));
    // One shell runs all blocks, as a reader's terminal does.
    let session = [commands("Django")[0], prepare, "touch prepared\n", relay].concat();
    let mut shell = recipe.shell(&session.replace("amqp://guest:guest@localhost", &rabbitmq::url(broker.port)));
    let log = std::fs::File::create(recipe.folder.file("session.log")).unwrap();
    let mut shell = shell.stdout(log.try_clone().unwrap()).stderr(log).process_group(0).spawn().unwrap();
    // The shell exits at the first error, which the log then shows.
    eventually(|| recipe.folder.file("prepared").exists() || shell.try_wait().unwrap().is_some());

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let queue = runtime.block_on(broker.queue("order", "quorum", Default::default())).unwrap();
    let received = || runtime.block_on(queue.received()).unwrap();
    eventually(|| !received().is_empty() || shell.try_wait().unwrap().is_some());
    Command::new("kill").args(["-TERM", "--", &format!("-{}", shell.id())]).status().unwrap();
    shell.wait().unwrap();

    let log = std::fs::read_to_string(recipe.folder.file("session.log")).unwrap();
    let [message] = &received()[..] else { panic!("expected one message:\n{log}") };
    let event_id = uuid::Uuid::from_bytes(message.event_id).to_string();
    let stored = execute(&recipe.database, "SELECT event_id, orders.id FROM postbox.outbox, shop_order orders");
    assert_eq!(stored, [[Some(event_id), Some(message.key.clone())]]);
    assert_eq!(message.body.as_deref(), Some(&br#"{"customer": "ann", "total": 10}"#[..]));
    assert!(message.headers.contains(&("event_type".into(), "order.placed".into())), "{message:?}");
}
