//! Compares the connections that the configured streams need with the database's limits.

use crate::config::{Database, Settings};
use postbox_db::internal::connection_limit::{self, Limit};
use postbox_engine::SourceError;
use postbox_sources::admin::{Finding, StreamStatus};

/// One for a status query, and one for retention or the start of a shard. A starting relay needs both at once.
const OCCASIONAL_CONNECTIONS: i64 = 2;

/// What one relay keeps open while it serves every shard, and fills the queue in the same database.
fn kept_open(settings: &Settings, database: Database<'_>, status: &[StreamStatus]) -> i64 {
    // Without the key `shards`, a stream has the number that `postbox reshard` has stored.
    // The status has one entry per shard. A stream that has never run has no entry, and starts with one shard.
    let stored = |name: &str| status.iter().filter(|shard| shard.stream == name).count().max(1);
    let streams = settings.stream.keys().filter_map(|name| Some((name, database.stream(name)?)));
    let shards = streams.map(|(name, stream)| stream.shards.map_or_else(|| stored(name), usize::from)).sum();

    let reading = settings.stream_connections(database, shards);
    // Without a configured consumer, a stream needs at most one more connection, to read the list of subscribers.
    if database.queue().consumers().next().is_none() {
        // Only the stream `main` serves subscribers, from `[source]`, which is the database without a name.
        let reads_subscribers = database.name.is_none() && settings.feeds_subscribers();
        return (reading + usize::from(reads_subscribers)) as i64;
    }

    // Each stream that fills this database's queues has one more connection.
    (reading + settings.inlet_connections(database)) as i64
}

/// The finding for `postbox check`. It is `None` for DynamoDB and MongoDB, and for a database that reports no limit.
pub(super) async fn check(
    settings: &Settings,
    database: Database<'_>,
    status: &[StreamStatus],
) -> Result<Option<Finding>, SourceError> {
    if database.product_without_sql().is_some() {
        return Ok(None);
    }

    let kept = kept_open(settings, database, status);
    let peak = kept + OCCASIONAL_CONNECTIONS;
    let Some(Limit { name, connections }) = connection_limit::read(&database.location()).await? else {
        return Ok(None);
    };

    let what =
        format!("connections: the streams keep {kept} open and at times need {peak}; {name} allows {connections}");
    if connections >= peak {
        return Ok(Some(Finding::passed(what)));
    }
    Ok(Some(Finding::failed(what).with_remedy(format!("raise {name}, or use fewer streams or shards"))))
}
