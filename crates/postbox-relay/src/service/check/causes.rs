//! Merges the findings of one cause, such as a broker's warning that each of its streams and consumers repeats.

use postbox_engine::Level;
use postbox_sources::admin::Finding;

/// Replaces the warnings and failures that differ only in their subjects with one that names all of those subjects. It
/// takes the place of the first. Findings that pass stay as they are, because they describe their own subject.
pub(super) fn merge(findings: Vec<Finding>) -> Vec<Finding> {
    let mut causes: Vec<(Finding, Vec<Finding>)> = Vec::new();

    for finding in findings {
        match causes.iter().position(|(first, _)| is_repeat(first, &finding)) {
            Some(position) => causes[position].1.push(finding),
            None => causes.push((finding, Vec::new())),
        }
    }

    causes.into_iter().map(|(first, repeats)| with_subjects_of(first, &repeats)).collect()
}

fn is_repeat(first: &Finding, other: &Finding) -> bool {
    first.level != Level::Passed
        && first.level == other.level
        && first.what == other.what
        && first.remedy == other.remedy
        && first.subjects.len() == other.subjects.len()
}

/// Extends each subject to a list, as in "stream audit, stream main: sink kafka".
fn with_subjects_of(mut first: Finding, repeats: &[Finding]) -> Finding {
    for (depth, subject) in first.subjects.iter_mut().enumerate() {
        let mut names = vec![subject.clone()];
        for repeat in repeats {
            if !names.contains(&repeat.subjects[depth]) {
                names.push(repeat.subjects[depth].clone());
            }
        }

        *subject = names.join(", ");
    }
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(level: Level, consumer: &str, topic: &str, what: &str) -> Finding {
        let of_topic = Finding::new(level, what.into()).about(format!("topic {topic}"));
        of_topic.about("kafka".into()).about(format!("consumer {consumer}"))
    }

    #[test]
    fn one_cause_becomes_one_finding_with_all_subjects() {
        let merged = merge(vec![
            finding(Level::Failed, "billing", "order", "no response"),
            finding(Level::Warning, "billing", "order", "plain text"),
            finding(Level::Failed, "billing", "refund", "no response"),
            finding(Level::Failed, "mail", "order", "no response"),
            finding(Level::Warning, "billing", "order", "plain text"),
        ]);

        let expected = [
            "consumer billing, consumer mail: kafka: topic order, topic refund: no response",
            "consumer billing: kafka: topic order: plain text",
        ];
        assert_eq!(Vec::from_iter(merged.iter().map(Finding::text)), expected);
    }

    #[test]
    fn other_causes_and_passed_checks_stay_apart() {
        let findings = vec![
            finding(Level::Passed, "billing", "order", "connected"),
            finding(Level::Passed, "mail", "order", "connected"),
            finding(Level::Warning, "billing", "order", "slow"),
            finding(Level::Failed, "mail", "order", "slow"),
            finding(Level::Failed, "audit", "order", "slow").with_remedy("wait".into()),
        ];

        assert_eq!(merge(findings.clone()), findings);
    }
}
