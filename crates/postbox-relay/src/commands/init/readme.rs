//! Renders the generated project's README.md. End-to-end tests run its setup commands and publish calls.

use super::answers::Answers;
use super::choices::Language;
use super::starters::Readme;
use super::words::{article, plural};

pub(super) fn document(answers: &Answers) -> String {
    let Readme { prerequisites, exports, can_check_first } = answers.starter.readme;
    let aggregates = format!("`{}`", answers.aggregates().join("`, `"));
    let prerequisites = prerequisites.replace("{aggregates}", &aggregates);
    let check = if can_check_first { "postbox check\n" } else { "" };
    let body = match answers.language {
        Language::Go => r#"{"purpose": "lunch", "amount": 10}"#,
        _ => r#"{"customer": "ann", "total": 10}"#,
    };
    let jdbc = match answers.language {
        Language::Java => "export JDBC_URL=jdbc:postgresql://localhost/shop    # the same database, for the service\n",
        _ => "",
    };
    let calls: String = answers.events.iter().map(|event| publish_call(answers.language, event) + "\n").collect();
    let (domain, aggregate, start) = (&answers.domain, answers.aggregate(), start_command(answers.language));
    let (article, plural) = (article(aggregate), plural(aggregate));
    format!(
        r#"# {domain}

A service that stores {plural} in PostgreSQL, publishes their events through a postbox outbox, and consumes them.

## Run the service

You need PostgreSQL on localhost. {prerequisites}

```sh
export DATABASE_URL=postgres://localhost/shop
{jdbc}{exports}psql postgres://localhost/postgres -c 'CREATE DATABASE shop'
psql "$DATABASE_URL" -f schema.sql
{check}postbox relay &
{start}
```

In another terminal, create {article} {aggregate}. Repeating the request with the same key returns the first response.

```sh
curl -H 'Idempotency-Key: 1' -H 'Content-Type: application/json' -d '{body}' localhost:8080/{plural}
```

## Publish events

Publish each event in the transaction that writes your data:

```
{calls}```

## Files

| File | Contents |
|---|---|
| [DESIGN.md](DESIGN.md) | Design decisions and their reasons |
| [RUNBOOK.md](RUNBOOK.md) | How to diagnose and fix incidents |
| alerts.yml | Prometheus alerting rules |
| postbox.toml | Relay configuration |
| schema.sql | postbox's tables and functions |
"#
    )
}

/// The shell command that starts the service from the project's directory.
fn start_command(language: Language) -> &'static str {
    match language {
        Language::Go => "go run .",
        Language::Java => "mvn compile exec:java",
        Language::Python => {
            "python3 -m venv .venv && .venv/bin/pip install -r requirements.txt && .venv/bin/python service.py"
        }
        Language::Rust => "cargo run",
        Language::Typescript => "npm install && npx tsx service.ts",
    }
}

/// A line of code that publishes `event`.
fn publish_call(language: Language, event: &str) -> String {
    let kind = event.split('.').next().unwrap_or_default();
    match language {
        Language::Go => format!("tx.Exec(ctx, \"SELECT postbox.publish('{kind}', $1, '{event}', $2)\", id, data)"),
        Language::Java => format!("one(db, \"SELECT postbox.publish('{kind}', ?, '{event}', ?::json)\", id, data);"),
        Language::Python => format!("db.execute(\"SELECT postbox.publish('{kind}', %s, '{event}', %s)\", (id, data))"),
        Language::Rust => {
            format!("postbox::publish(&mut tx, &postbox::Event::new(\"{kind}\", id, \"{event}\").json(&data)?).await?;")
        }
        Language::Typescript => {
            format!("await db.query(\"SELECT postbox.publish('{kind}', $1, '{event}', $2)\", [id, data]);")
        }
    }
}
