//! The key `commit_order`: `migrate` stores it in a PostgreSQL outbox, and `check` compares the two.
//!
//! With it, the events of transactions that update the same row are sent in commit order, even if they publish before the update.

use super::error::Error;
use super::sources::Service;
use crate::config::Database;
use postbox_db::internal::postgres::commit_order::{self, Choice, CommitOrder};
use postbox_sources::admin::Finding;
use postbox_sources::internal::Dialect;
use std::time::Duration;

/// An unavailable database must not hold up a relay's start for long.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Service {
    /// Whether the configuration asks for commit order, or leaves it to an outbox that has it.
    pub(crate) async fn has_commit_order(&self, database: Database<'_>) -> Result<bool, Error> {
        match chosen(database)? {
            Some(is_on) => Ok(is_on),
            None => Ok(has_setting(database) && commit_order::read(&database.location()).await?.is_on),
        }
    }

    /// Warns at a relay's start if `commit_order = true` has no effect, because no migration has stored it yet.
    pub(crate) async fn warn_of_missing_commit_order(&self) {
        let settings = &self.settings;
        let asks = |database: &Database<'_>| settings.tenants.is_none() && database.section.commit_order == Some(true);

        for database in settings.databases().into_iter().filter(asks) {
            let problem = match tokio::time::timeout(TIMEOUT, Box::pin(check(database))).await {
                Ok(Ok(Some(Finding { what, remedy: Some(command), .. }))) => format!("{what}; hint: run `{command}`"),
                Ok(Ok(_)) => continue,
                Ok(Err(error)) => error.with_hint(),
                Err(_) => database.label("the database does not respond"),
            };
            tracing::warn!("writers that publish first may lose their order: {problem}");
        }
    }
}

/// Whether the database can store the setting, whatever the configuration says.
fn has_setting(database: Database<'_>) -> bool {
    // A `memory:` URL selects generated events for benchmarks, and has no database behind it.
    let is_in_memory = database.location().url.starts_with("memory:");
    database.is_own_outbox() && !is_in_memory && Dialect::of(&database.location()) == Dialect::Postgres
}

/// What an installation stores, if the database has the setting.
pub(super) fn choice(database: Database<'_>) -> Result<Option<Choice>, Error> {
    let choice = chosen(database)?.map_or(Choice::Default, Choice::Named);

    Ok(has_setting(database).then_some(choice))
}

/// The value that the configuration names. SQLite has one writer at a time, and so needs none.
fn chosen(database: Database<'_>) -> Result<Option<bool>, Error> {
    let value = database.section.commit_order;

    if value == Some(true) && !database.is_own_outbox_on_postgres_or_sqlite() {
        return Err(Error::invalid(
            format!("{}.commit_order needs postbox's own outbox on PostgreSQL", database.key()),
            "remove the key or its environment variable, and let writers update their row before they publish",
        ));
    }
    Ok(value.filter(|_| has_setting(database)))
}

pub(super) async fn check(database: Database<'_>) -> Result<Option<Finding>, Error> {
    let chosen = chosen(database)?;
    if !has_setting(database) {
        return Ok(None);
    }

    let stored = match commit_order::read(&database.location()).await {
        // A role's grants may be older than the setting's functions, which no relay needs.
        Err(error) if chosen.is_none() => {
            let what = format!("commit_order was not checked: {error}");
            return Ok(Some(Finding::warning(what)));
        }
        stored => stored?,
    };
    Ok(Some(finding(&format!("{}.commit_order", database.key()), chosen, &stored)))
}

fn finding(key: &str, chosen: Option<bool>, stored: &CommitOrder) -> Finding {
    let failure = |what, hint: &str| Finding::failed(what).with_remedy(hint.into());

    if let Some(chosen) = chosen.filter(|chosen| *chosen != stored.is_on) {
        return failure(format!("{key} is {chosen}, but the outbox stores {}", stored.is_on), "postbox migrate");
    }
    if stored.is_damaged {
        return failure("the outbox's triggers disagree with its setting commit_order".into(), "postbox repair");
    }

    match (stored.is_on, &stored.replication) {
        (true, None) => Finding::passed("order: transactions that update the same row are sent in commit order".into()),
        (true, Some(replication)) => Finding::warning(format!(
            "commit_order changes some ids, and {replication} replicates that as an UPDATE of the \
             primary key; a replica applies it, but Debezium sends the event again"
        )),
        (false, _) => Finding::passed(format!(
            "order: writers must update their row before they publish; to allow either order, set {key} = true, and \
             run `postbox setup`"
        )),
    }
}
