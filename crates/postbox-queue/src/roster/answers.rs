//! Lets `postbox consumers add` hold for all tenants, including those that are created later.
//!
//! Each tenant has a list of consumers of its own, so a new consumer may wait in one although the operator has confirmed it
//! in the others. The relay sees all of these lists, and repeats the answer.

use super::declaration::{DeclarerKind, Options};
use super::list::Roster;
use crate::database::link::Link;
use crate::database::log::Operation;
use crate::sync::locked;
use postbox_engine::SourceError;
use std::collections::BTreeSet;
use std::sync::Mutex;

/// The consumers that a command or a migration has declared in any tenant.
#[derive(Debug, Default)]
pub struct Answers(Mutex<BTreeSet<String>>);

impl Answers {
    /// Learns one tenant's answers, and gives it those that it waits for. Returns whether its roster has changed.
    pub(crate) async fn share(&self, link: &Link, roster: &Roster) -> Result<bool, SourceError> {
        let answered = {
            let mut names = locked(&self.0);
            let confirmed =
                roster.consumers.iter().filter(|it| it.declarations.iter().any(|it| it.kind == DeclarerKind::Sql));
            names.extend(confirmed.map(|consumer| consumer.name.clone()));

            let waiting = roster.consumers.iter().filter(|it| it.may_replace.is_some() && !it.is_retired());
            Vec::from_iter(waiting.filter(|it| names.contains(&it.name)))
        };

        for consumer in &answered {
            let record = Operation {
                verb: "add",
                consumer: &consumer.name,
                selection: "{}",
                who: "postbox",
                why: Some("another tenant has confirmed this consumer"),
                events: 0,
            };
            link.add(&consumer.name, &[Options::default()], Some(record)).await?;
        }
        Ok(!answered.is_empty())
    }
}
