//! The PostgreSQL sink: inserts each event once into a table of another database.
//!
//! A batch is one statement, so it is stored whole or not at all, and the sink keeps each aggregate's order. If the
//! server refuses a batch because of a row, the sink halves the batch until it has found that row. The row is
//! blamed only if the table accepts others.
//!
//! The error `Rejected` fails the event for good. `Failed` uses one of the event's attempts. `held` delays the event while
//! other aggregates continue. `doubtful` delays the event and pauses all sending. `Behind` makes the event wait for an
//! earlier one.

mod config;
mod table;

pub use config::PostgresConfig;

use crate::blame::Blame;
use crate::connector::Connector;
use crate::error::BuildError;
use crate::link::Link;
use crate::outcome::{Outcome, doubtful, held};
use crate::reloading::Reloading;
use crate::search::{Expiry, Search};
use async_trait::async_trait;
use postbox_engine::{Limits, Message, SendError, SendErrorKind, Sink};
use postbox_postgres::internal::address::Connection;
use std::collections::HashSet;
use std::sync::Arc;
use table::{Row, Table};

/// If this many rows are refused before any is accepted, the table is the likely cause. The halving then ends, and the
/// stream pauses.
const REFUSALS_MAX: usize = 16;
/// All messages go into one table, so [`Blame`] tracks them under one name, whatever their topics.
const DESTINATION: &str = "";

/// Inserts events into one PostgreSQL table.
pub struct PostgresSink {
    /// The shared connection. `Reloading` reads the credential files again for a new one, and `latest` returns the result.
    link: Arc<Link<Reloading<Table>>>,
    /// Remembers across batches whether the table has accepted other events since it refused one.
    blame: Blame,
}

impl PostgresSink {
    /// Builds the sink without connecting.
    ///
    /// # Errors
    /// An option is invalid, or a file cannot be read.
    pub fn new(config: &PostgresConfig) -> Result<PostgresSink, BuildError> {
        config.check().map_err(|error| error.building("postgres"))?;

        let table =
            Reloading::new(config, PostgresConfig::table).map_err(|message| BuildError::new("postgres", message))?;
        Ok(PostgresSink { link: Link::new(table), blame: Blame::default() })
    }

    async fn insert(&self, connection: &Connection, batch: &[Message]) -> Vec<Outcome> {
        let rows: Vec<_> = batch.iter().map(Row::new).collect();
        let mut outcomes: Vec<Outcome> = vec![Ok(()); batch.len()];
        let mut refused_keys = HashSet::new();
        // The indices of the rows that the server refused.
        let mut refused = Vec::new();
        let mut has_accepted = false;

        // A stack of the parts that are left to insert. The earliest part is on top, which keeps the batch's order.
        let mut parts = vec![Vec::from_iter(0..batch.len())];
        while let Some(mut part) = parts.pop() {
            part.retain(|&index| {
                let is_behind = refused_keys.contains(&batch[index].event.key());
                if is_behind {
                    outcomes[index] =
                        Err(SendError::new(SendErrorKind::Behind, "an earlier event of the aggregate failed"));
                }
                !is_behind
            });

            let inserted = match part.iter().map(|&index| rows[index].as_ref()).collect::<Result<Vec<_>, _>>() {
                Ok(rows) if rows.is_empty() => continue,
                Ok(rows) => self.link.endpoint.latest().insert(connection, &rows).await,
                Err(error) => Err(error.clone()),
            };

            match inserted {
                Ok(()) => has_accepted = true,
                // An outage is no row's fault, and ends the batch.
                Err(error) if !matches!(error.kind, SendErrorKind::Rejected | SendErrorKind::Failed) => {
                    for index in parts.drain(..).flatten().chain(part) {
                        outcomes[index] = Err(error.clone());
                    }
                }
                Err(error) if refused.len() == REFUSALS_MAX && !has_accepted => {
                    for index in parts.drain(..).flatten().chain(part) {
                        outcomes[index] = Err(doubtful(&*error.message));
                    }
                }
                Err(error) if part.len() == 1 => {
                    let index = part[0];
                    refused_keys.insert(batch[index].event.key());
                    // A message that could not become a row has never reached the server.
                    if rows[index].is_ok() {
                        refused.push(index);
                    }
                    outcomes[index] = Err(error);
                }
                Err(_) => {
                    let second_half = part.split_off(part.len() / 2);
                    parts.extend([second_half, part]);
                }
            }
        }

        let accepted = batch.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok());
        self.blame.accepted(accepted.map(|(message, _)| (DESTINATION, message)));

        // While the table accepts no row, a refused event waits without using an attempt.
        for index in refused {
            let has_accepted_since_last_refusal = self.blame.refused(DESTINATION, &batch[index]);
            if !has_accepted_since_last_refusal && !has_accepted {
                outcomes[index] = outcomes[index].clone().map_err(|error| held(error.message));
            }
        }
        outcomes
    }
}

impl Sink for PostgresSink {
    fn limits(&self) -> Limits {
        // A second batch in flight could overtake a refused row of the first.
        Limits { batch_max: 4096, bytes_max: 4 << 20, in_flight_max: 1, keeps_key_order: true }
    }

    fn prepare(&self) {
        self.link.prepare();
    }

    async fn send(&self, batch: &[Message]) -> Vec<Outcome> {
        self.link.send(batch, async |connection| self.insert(connection, batch).await).await
    }

    async fn check(&self) -> Outcome {
        self.link.check(async |connection| self.link.endpoint.latest().verify(connection).await).await
    }
}

#[async_trait]
impl Connector for PostgresSink {
    fn validate_destination(&self, destination: &str) -> Result<(), String> {
        table::validate_topic(destination)
    }

    fn can_search(&self) -> bool {
        true
    }

    async fn search(&self, topic: &str, search: &mut Search) -> Result<Expiry, String> {
        let connection = self.link.open().await.map_err(|error| error.message)?;
        self.link.endpoint.latest().search(&connection, topic, search).await?;
        // Without `finish`, the shared connection would be discarded as broken.
        connection.finish(&[]);
        // The default says that the table removes no rows by design.
        Ok(Expiry::default())
    }
}
