//! `postbox init`: its options and prompts. The submodules test the projects that it generates.

mod full_tier;
mod lifecycle;
mod names;
mod sinks;
mod sources;

use crate::manual::guide::listings;
use crate::support::harness::Folder;

/// Event types with reserved words, leading digits, collisions after conversion, and the syntax of every output language.
const AWKWARD: &str = concat!(
    "class.import,3ds.passed,lamp.lit,LampLit,lamp_lit,注文.作成,発送.完了,a,type,Main,none,string,",
    r#"it's "x" \u0022 ${a} %s {{b}} `c` */ <d> 😀.é;--,*.any"#,
);

/// A generated project, in the directory `project` of a temporary folder.
struct Project {
    home: Folder,
}

/// The README's commands for starting the service.
struct StartCommands {
    build: String,
    /// The command that `postbox run` starts.
    service: String,
}

impl Project {
    fn new(options: &[&str]) -> Project {
        let home = Folder::new();
        home.ok(&[&["init", "project"], options].concat());
        Project { home: home.env("POSTBOX_CONFIG", "project/postbox.toml") }
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.home.file("project").join(name)).unwrap()
    }

    /// Whether the project has a consumer's source file, in any language.
    fn has_consumer(&self) -> bool {
        !self.shell("find . -iname '*consumer*'").is_empty()
    }

    /// The first listing in `language` below a heading of the README.
    fn listing(&self, heading: &str, language: &str) -> String {
        self.listings(heading, language).remove(0)
    }

    /// All listings in `language`, from a heading to the end of the README.
    fn listings(&self, heading: &str, language: &str) -> Vec<String> {
        let readme = self.read("README.md");
        let (_, rest) = readme.split_once(&format!("\n## {heading}")).unwrap();
        listings(rest, language).into_iter().map(String::from).collect()
    }

    fn start_commands(&self) -> StartCommands {
        // The first listing is the setup, and the second starts the service.
        let listing = self.listings("Run the", "sh").remove(1);
        let (build, service) = listing.trim_end().split_once("\npostbox run --setup -- ").unwrap();
        StartCommands { build: build.into(), service: service.into() }
    }

    /// Runs a script in the project's directory, and returns its output.
    fn shell(&self, script: &str) -> String {
        let exited = self.home.shell(&format!("set -e; cd project; unset POSTBOX_CONFIG\n{script}"));
        assert_eq!(exited.code, Some(0), "{script}\n{}{}", exited.stdout, exited.stderr);
        exited.stdout
    }

    /// Runs the README's commands that precede the relay, on the PostgreSQL server at `server_url`.
    fn set_up(&self, server_url: &str, exports: &str) {
        let commands = self.listing("Run the", "sh");
        let setup = commands.trim_end_matches("postbox relay\n").replace("postgres://localhost/", server_url);
        self.shell(&format!("{exports}\n{setup}"));
    }
}

#[test]
fn prompts_for_omitted_options_on_a_terminal() {
    let folder = Folder::new();
    // The answers are the name, sink, language, event types, volume (twice), order, retention, database and existing outbox.
    // An empty one takes the default. `script` gives the command a terminal.
    let typed = r"club\nkafka\ngo\n\nmany\n5000\nrelaxed\n\n\ndebezium\n";
    let exited = folder.shell(&format!("printf '{typed}' | script -qec 'postbox init' /dev/null"));
    assert_eq!(exited.code, Some(0), "{exited:?}");

    // The later answers reach their questions only if the invalid volume is asked for again.
    let read = |name: &str| std::fs::read_to_string(folder.file("club").join(name)).unwrap();
    let config: toml::Table = read("postbox.toml").parse().unwrap();
    // These follow from `relaxed`, from `debezium`, and from the default event type for Go.
    assert_eq!(config["stream"]["main"]["dead"].as_str(), Some("skip"));
    assert_eq!(config["source"]["type"].as_str(), Some("wal"));
    assert!(read("events.go").contains("payment.taken"));
}

/// A script that gives these options must not hang at the further question for the database, whose prompt shows
/// `[postgres]`.
#[test]
fn a_complete_command_line_of_the_first_release_does_not_prompt() {
    let command = "postbox init --domain a --events a.b --broker kafka --volume 1 --order strict --retention 1d \
                   --language go";
    let exited = Folder::new().shell(&format!("script -qec '{command}' /dev/null"));
    assert!(exited.code == Some(0) && !exited.stdout.contains("[postgres]"), "{exited:?}");
}

#[test]
fn invalid_options_write_nothing() {
    let folder = Folder::new();
    folder.ok(&["init"]);
    folder.run(&["init"]).failed_with(2, &["shop is not empty", "postbox init FOLDER"]);

    let long = "x".repeat(256);
    for (options, expected) in [
        (&["--domain", ""][..], "invalid domain"),
        (&["--domain", "a\nb"], "invalid domain"),
        (&["--events", " , "], "no event types"),
        (&["--events", "a.\u{1b}"], "invalid event type"),
        (&["--events", &long], "1 to 255 bytes"),
        // The event type becomes EventBridge's `detail-type`, which has this limit.
        (&["--events", &long[..129], "--broker", "eventbridge"], "at most 128 characters"),
        (&["--broker", "pigeon"], "rabbitmq"),
    ] {
        folder.run(&[&["init", "new"], options].concat()).failed_with(2, &[expected]);
    }

    assert!(!folder.file("new").exists());
}

#[test]
fn only_a_project_without_a_service_starts_the_relay_alone() {
    let with_service = Project::new(&["--language", "go"]);
    assert_eq!(with_service.start_commands().service, "./service");
    assert!(!with_service.read("README.md").contains("postbox relay"));
    assert!(with_service.read("RUNBOOK.md").contains("`postbox run --setup -- ./service`"));

    let without_service = Project::new(&["--database", "sqlite"]);
    assert!(without_service.listing("Run the", "sh").ends_with("\npostbox relay\n"));
    assert!(!without_service.shell("cat *.md").contains("postbox run"));
}

#[test]
fn the_design_follows_the_answers() {
    for (order, policy) in [("strict", "dead = \"block\""), ("relaxed", "dead = \"skip\"")] {
        let project = Project::new(&["--order", order]);
        assert!(project.shell("DATABASE_URL=postgres://localhost/shop postbox config print").contains(policy));
        assert!(project.read("DESIGN.md").contains(policy));
    }

    // Storage is volume times retention times 900 bytes. The inbox keeps ids for 1.25 times the retention plus a week in the
    // broker, and for at least 30 days.
    for (options, what, figure) in [
        (&["--volume", "5000", "--retention", "60d"][..], "gigabytes", "23328"),
        (&["--volume", "50000"], "database cores", "1.5"),
        (&["--retention", "60d"], "days in the inbox", "82"),
        (&["--broker", "webhook"], "days in the inbox", "30"),
    ] {
        let design = Project::new(options).read("DESIGN.md");
        assert!(design.split_whitespace().any(|word| word == figure), "expected {figure} {what} in: {design}");
    }

    assert!(Project::new(&["--retention", "60d"]).read("schema.sql").contains("interval '82 days'"));
}
