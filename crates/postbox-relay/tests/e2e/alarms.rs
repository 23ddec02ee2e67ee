//! The alarms of deploy/alerts, and the guide's list of metrics, hold against what a relay exports.

use crate::harness::Folder;
use crate::watching::{address, get};
use std::collections::BTreeSet;
use std::process::Command;

const RULES: &str = include_str!("../../../../deploy/alerts/postbox.yml");
const GUIDE: &str = include_str!("../../../../docs/reference/metrics.md");
const RECOVERY: &str = include_str!("../../../../docs/guide/recovery.md");

#[test]
fn each_alarm_is_raised_by_its_condition_and_by_no_other() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/alerts");
    let test = Command::new("promtool").args(["test", "rules", "postbox_test.yml"]).current_dir(folder).output();
    let test = test.expect("promtool is of Debian's package prometheus: .ci/packages installs it");
    assert!(test.status.success(), "{}", String::from_utf8_lossy(&[test.stdout, test.stderr].concat()));
    let tests = include_str!("../../../../deploy/alerts/postbox_test.yml");
    let headings = RECOVERY.lines().filter_map(|line| line.strip_prefix("## "));
    let anchors: BTreeSet<String> = headings.map(|heading| heading.to_lowercase().replace(' ', "-")).collect();
    for rule in RULES.split("- alert: ").skip(1) {
        let alarm = rule.lines().next().unwrap();
        let runbook = rule.split("runbook: docs/guide/recovery.md#").nth(1).unwrap().lines().next().unwrap();
        assert!(anchors.contains(runbook), "{alarm}: the page has {anchors:?}");
        let raised = format!("alertname: {alarm}\n        exp_alerts:\n          - ");
        assert!(tests.contains(&raised), "no test raises {alarm}");
    }
}

/// All that begins with `postbox_`, without what Prometheus adds to a histogram's name.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("postbox_") && word.len() > "postbox_".len()).collect()
}

#[test]
fn alarms_and_guide_name_the_metrics_that_are_exported() {
    let folder = Folder::new();
    let relay = folder.leading_relay();
    let (_, _, text) = get(&address(&relay), "/metrics");
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let exported: BTreeSet<&str> = types.collect();
    let rules: String = RULES.lines().filter(|line| !line.trim().starts_with('#')).collect::<Vec<_>>().join("\n");
    let unknown: Vec<_> = names(&rules).into_iter().filter(|name| !exported.contains(name)).collect();
    assert!(unknown.is_empty(), "no relay exports {unknown:?}");
    let told: BTreeSet<&str> = names(GUIDE).into_iter().collect();
    assert_eq!(told, exported, "docs/reference/metrics.md lists them");
    relay.stop();
}
