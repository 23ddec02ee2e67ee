//! Checks the configuration, alerts and runbook that `postbox init` generates for every registered sink.

use super::{AWKWARD, Project};
use crate::manual::guide::listings;
use crate::support::harness::Folder;
use postbox_sinks::registry::SinkType;
use postbox_testkit::services::{PgVersion, Postgres};

const ALERTS: &str = include_str!("../../../../../deploy/alerts/postbox.yml");
const RUNBOOK: &str = "docs/guide/runbook.md";

#[test]
fn every_sink_has_a_configuration_that_loads() {
    for sink in SinkType::all().map(SinkType::name) {
        // `AWKWARD` lists event types that are hard to quote or to turn into identifiers.
        for events in ["order.placed", AWKWARD] {
            let project = Project::new(&["--broker", sink, "--events", events, "--domain", "24/7 \"Café\""]);
            assert!(project.shell("postbox config print").contains(&format!("sink = \"{sink}\"")));
            check_operations_files(&project);
        }
        Project::new(&["--broker", sink, "--database", "sqlite"]).shell("postbox config print");
    }
}

/// Every alert links to a section of the runbook, whose commands are those of the manual's runbook.
pub(super) fn check_operations_files(project: &Project) {
    let runbook = project.read("RUNBOOK.md");
    let headings = runbook.lines().filter_map(|line| line.strip_prefix("## "));
    let anchors: Vec<String> = headings.map(|heading| heading.to_lowercase().replace(' ', "-")).collect();

    let alerts = project.read("alerts.yml");
    let links = alerts.split("RUNBOOK.md#").skip(1).chain(runbook.split("](#").skip(1));
    for link in links.map(|rest| rest.split(['\n', ')']).next().unwrap()) {
        assert!(anchors.iter().any(|anchor| anchor == link), "{link}: {runbook}");
    }

    for command in listings(&runbook, "sh").into_iter().flat_map(str::lines) {
        // After `--type` comes one of the project's own event types, which the manual cannot have.
        let command = command.split(" --type ").next().unwrap();
        assert!(postbox_testkit::page(RUNBOOK).contains(command), "docs/guide/runbook.md lacks `{command}`");
    }
}

#[test]
fn alerts_are_the_published_rules_that_apply() {
    let rules = |options: &[&str]| {
        let project = Project::new(options);
        project.shell("promtool check rules alerts.yml");
        let text = project.read("alerts.yml").replace("RUNBOOK.md", "docs/guide/runbook.md");
        text.trim_end().split("\n\n").map(String::from).collect::<Vec<_>>()
    };

    // Together, these projects must cover all published rules: only the first has Kafka's, and only the second a slot's.
    let own = rules(&["--order", "relaxed"]);
    let wal = rules(&["--order", "relaxed", "--existing", "debezium", "--broker", "sqs"]);
    let mut generated = [&own[..], &wal[..]].concat();
    generated.sort();
    generated.dedup();

    // No generated project has tenants.
    let (applicable, _) = ALERTS.split_once("\n\n  # Tenants.").unwrap();
    let mut published: Vec<&str> = applicable.trim_end().split("\n\n").collect();
    published.sort_unstable();

    assert_eq!(generated, published, "update templates/alerts.yml.j2 together with deploy/alerts/postbox.yml");
    assert!(!own.concat().contains("PostboxSlot") && !wal.concat().contains("kafka_consumergroup"));

    // In strict order, a dead event blocks its aggregate, so its alert is more urgent than the published one.
    let strict = rules(&["--order", "strict"]);
    assert!(strict.iter().any(|rule| rule.contains("PostboxEventDead") && rule.contains("severity: critical")));
}

#[test]
fn a_missing_consumer_is_reported() {
    for sink in SinkType::all().map(SinkType::name) {
        for language in ["go", "java", "python", "rust", "typescript"] {
            let is_generated = !["postgres", "stdout"].contains(&sink);
            let project = Project { home: Folder::new() };
            let notices = project.home.ok(&["init", "project", "--broker", sink, "--language", language]).stderr;

            assert_eq!(project.has_consumer(), is_generated, "{sink}, {language}");
            assert_eq!(notices.contains("no consumer"), !is_generated, "{notices}");
            assert_eq!(project.read("README.md").contains(&format!("docs/sinks/{sink}.md")), !is_generated);
        }
    }
}

#[test]
fn the_postgres_sink_accepts_the_generated_table() {
    let server = Postgres::shared(PgVersion::installed()).url("");
    let project = Project::new(&["--broker", "postgres", "--domain", "init_postgres_sink"]);
    project.shell(&project.listing("Prepare", "sh").replace("postgres://localhost/", &server));

    // The README's commands end with `postbox check`, which verifies the table.
    project.set_up(&server, &format!("export POSTBOX__STREAM__MAIN__POSTGRES__URL={server}init_postgres_sink_events"));
}
