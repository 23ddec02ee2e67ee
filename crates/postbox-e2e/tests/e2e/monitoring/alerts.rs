//! Checks the rules in deploy/alerts and the metrics reference against the runbook and a relay's exported metrics.

use crate::monitoring::{address, get};
use crate::support::site::{Server, Site};
use std::collections::BTreeSet;
use std::process::Command;

const RULES: &str = include_str!("../../../../../deploy/alerts/postbox.yml");
const METRICS: &str = "docs/reference/metrics.md";
const RUNBOOK: &str = "docs/guide/runbook.md";

#[test]
fn each_alert_has_a_passing_test_and_a_runbook_full_tier() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/alerts");
    let test = Command::new("promtool").args(["test", "rules", "postbox_test.yml"]).current_dir(folder).output();
    let test = test.expect("cannot run promtool; hint: install Debian's package prometheus (see .ci/packages)");
    assert!(test.status.success(), "{}", String::from_utf8_lossy(&[test.stdout, test.stderr].concat()));

    let tests = include_str!("../../../../../deploy/alerts/postbox_test.yml");
    let headings = postbox_testkit::page(RUNBOOK).lines().filter_map(|line| line.strip_prefix("## "));
    let anchors: BTreeSet<String> = headings.map(|heading| heading.to_lowercase().replace(' ', "-")).collect();
    for rule in RULES.split("- alert: ").skip(1) {
        let alert = rule.lines().next().unwrap();
        let runbook = rule.split("runbook: docs/guide/runbook.md#").nth(1).unwrap().lines().next().unwrap();
        assert!(anchors.contains(runbook), "{alert}: the page has {anchors:?}");
        assert!(postbox_testkit::page(RUNBOOK).contains(&format!("`{alert}`")), "the runbook does not list {alert}");

        // The list of expected alerts must have an entry, because an empty list only tests that the alert stays silent.
        let raised = format!("alertname: {alert}\n        exp_alerts:\n          - ");
        assert!(tests.contains(&raised), "no test raises {alert}");
    }
}

/// Returns the words in `text` that start with `postbox_`.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("postbox_") && word.len() > "postbox_".len()).collect()
}

#[test]
fn alerts_and_reference_match_the_exported_metrics() {
    // Only a configuration with a consumer exports the consumers' metrics.
    let folder = Site::new(Server::Postgres).folder;
    std::fs::write(folder.file("postbox.toml"), "stream.main.sink = 'queue'\nreceive.billing.from = 'queue'").unwrap();
    folder.ok(&["migrate"]);
    let relay = folder.leading_relay();
    let (_, _, mut text) = get(&address(&relay), "/metrics");

    // Likewise, only `[tenants]` exports the tenants' metrics. Their names appear even though the listing file is missing.
    std::fs::write(folder.file("tenants.toml"), "tenants = { file = 'none', schema = '{tenant}' }").unwrap();
    let with_tenants = folder.relay(&["--config", "tenants.toml"]);
    text += &get(&address(&with_tenants), "/metrics").2;
    with_tenants.stop();

    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let exported: BTreeSet<&str> = types.collect();
    let rules: String = RULES.lines().filter(|line| !line.trim().starts_with('#')).collect::<Vec<_>>().join("\n");
    let unknown: Vec<_> = names(&rules).into_iter().filter(|name| !exported.contains(name)).collect();
    assert!(unknown.is_empty(), "no relay exports {unknown:?}");

    let documented: BTreeSet<&str> = names(postbox_testkit::page(METRICS)).into_iter().collect();
    assert_eq!(documented, exported, "docs/reference/metrics.md must list every metric");
    relay.stop();
}
