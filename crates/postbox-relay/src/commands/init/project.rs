//! Lists the files of a generated project, and renders its schema, configuration, alerts and runbook.

use super::answers::Answers;
use super::choices::Order;
use super::{design, readme, service, starters};
use crate::config::show_duration;
use crate::failure::Failure;
use postbox_sources::Location;

const ALERTS: &str = include_str!("../../../../../deploy/alerts/postbox.yml");
const RUNBOOK: &str = include_str!("../../../../../docs/guide/runbook.md");

/// Returns the relative path and the contents of every file.
pub(super) fn files(answers: &Answers) -> Result<Vec<(String, String)>, Failure> {
    let mut files = service::files(answers)?;
    let mut add = |name: &str, text| files.push((name.to_owned(), text));
    add("schema.sql", schema(answers)?);
    add("postbox.toml", configuration(answers));
    add("DESIGN.md", design::document(answers));
    add("README.md", readme::document(answers));
    add("alerts.yml", alerts(answers));
    add("RUNBOOK.md", without_links(RUNBOOK));
    add(".gitignore", gitignore());
    for secret in answers.starter.secrets {
        add(secret.file, (secret.generate)()?);
    }
    Ok(files)
}

/// Ignores the secrets of every sink, because the project may add another sink later.
fn gitignore() -> String {
    let secrets = starters::ALL.iter().flat_map(|starter| starter.secrets).map(|secret| secret.file);
    secrets.chain([".venv", "node_modules", "target"]).flat_map(|name| [name, "\n"]).collect()
}

/// The script of `postbox migrate --print` for all schema parts.
fn schema(answers: &Answers) -> Result<String, Failure> {
    let location =
        Location { url: "postgres://localhost/".into(), listen_url: None, password: None, schema: "postbox".into() };
    let admin = postbox_sources::open_admin(&location, answers.retention)?;
    let mut sql = String::new();
    for part in ["outbox", "inbox", "requests", "audit"] {
        sql += &admin.migrate_script(part)?;
    }
    if let Some(days) = answers.inbox_days() {
        sql += &format!(
            "\n-- Keep event ids longer than the default, so that the inbox recognizes every replayed event.\n\
             CREATE OR REPLACE FUNCTION postbox.inbox_retention() RETURNS interval LANGUAGE sql STABLE PARALLEL SAFE\n\
             RETURN interval '{days} days';\n"
        );
    }
    Ok(sql)
}

fn configuration(answers: &Answers) -> String {
    let dead = match answers.order {
        Order::Strict => "\"block\"    # a dead event blocks its aggregate until you retry or discard it (RUNBOOK.md)",
        Order::Relaxed => "\"skip\"    # an aggregate's later events continue past a dead event",
    };
    format!(
        r#"# Relay configuration for {domain}. Run `postbox config default` for a description of every key.
# The environment variable DATABASE_URL selects the database.

[source]
retention = "{retention}"

[stream.main]
dead = {dead}
sink = "{sink}"

[stream.main.{sink}]
{settings}"#,
        domain = answers.domain,
        retention = show_duration(answers.retention),
        sink = answers.starter.name,
        settings = answers.starter.configuration,
    )
}

fn alerts(answers: &Answers) -> String {
    let all = ALERTS.replace("docs/guide/runbook.md", "RUNBOOK.md");
    match (answers.order, all.split_once("alert: PostboxEventDead")) {
        // A dead event blocks its aggregate, which makes the alert urgent.
        (Order::Strict, Some((before, dead))) => {
            format!("{before}alert: PostboxEventDead{}", dead.replacen("severity: warning", "severity: critical", 1))
        }
        _ => all,
    }
}

/// Replaces links to other pages by their text, because the project does not contain the rest of the manual.
fn without_links(page: &str) -> String {
    let mut text = String::new();
    let mut rest = page;
    while let Some((before, after)) = rest.split_once("](") {
        let Some((target, behind)) = after.split_once(')') else { break };
        match (target.starts_with('#'), before.rsplit_once('[')) {
            (false, Some((head, words))) => text.extend([head, words]),
            _ => text.extend([before, "](", target, ")"]),
        }
        rest = behind;
    }
    text + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_to_other_pages_become_words() {
        assert_eq!(without_links("a [b](c.md) [d](#e) f"), "a b [d](#e) f");
    }
}
