//! DynamoDB Streams, on DynamoDB Local and on a scripted server.

mod held;
mod scripted;
mod shards;
mod suite;

use aws_sdk_dynamodb::Client;
use postbox_engine::{ClaimLimit, Claimed, DeadPolicy, Group, Settlement, Source, SourceError, Verdict};
use postbox_sources::admin::Admin;
use postbox_sources::dynamodb::DynamodbOptions;
use postbox_sources::{BoxSource, Databases, Location, SourceConfig, Told, open_dynamodb_admin};
use postbox_testkit::brokers::dynamodb::{DynamoDbLocal, transact};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

const WINDOW: ClaimLimit = ClaimLimit { events_max: 8192, bytes_max: 8 << 20 };
const DEADLINE: Duration = Duration::from_secs(120);

/// A new outbox table with its own state table.
struct Tables {
    options: DynamodbOptions,
    client: Client,
}

fn config() -> SourceConfig {
    SourceConfig {
        location: Location { url: String::new(), listen_url: None, password: None, schema: String::new() },
        stream: "main".into(),
        relay: "one".into(),
        lease: crate::LONG_LEASE,
        retention: Duration::from_secs(3_600),
        archive: None,
        dead_retention: None,
        begin: None,
        policy: DeadPolicy::Skip,
        letters: false,
        halts: false,
        told: Told::Place,
        shards: None,
    }
}

impl Tables {
    async fn new() -> Tables {
        let (database, mut options) =
            (DynamoDbLocal::shared().unwrap().create_database(), DynamodbOptions::new("outbox"));
        (options.sdk_config, options.poll_interval) = (Some(database.clone()), Duration::from_millis(50));
        let tables = Tables { options, client: Client::new(&database) };
        tables.admin().migrate("outbox").await.unwrap();
        tables
    }

    fn admin(&self) -> Arc<dyn Admin> {
        open_dynamodb_admin(&self.options)
    }

    fn source(&self, config: &SourceConfig) -> BoxSource {
        Databases::default().open_dynamodb(&self.options, config, 16 << 20).unwrap().source(0, 1, WINDOW)
    }

    async fn acquired(&self, config: &SourceConfig) -> BoxSource {
        let source = self.source(config);
        timeout(DEADLINE, source.acquire()).await.unwrap().unwrap();
        source
    }

    /// Writes one item for each name such as `a1`: the aggregate `a`, and the payload 1.
    async fn write(&self, names: &str) {
        let outbox = postbox::dynamodb::Outbox::item_per_event(&self.options.table);
        let event = |name: &str| postbox::Event::new("order", &name[..1], "order.placed").json_text(&name[1..]);
        let puts = Vec::from_iter(names.split(' ').map(|name| outbox.put(&event(name)).unwrap()));
        for puts in puts.chunks(100) {
            assert!(transact(&self.client, puts.into()).await.unwrap());
        }
    }
}

fn name(claimed: &Claimed) -> String {
    format!("{}{}", claimed.event.aggregate_id(), str::from_utf8(claimed.event.payload().unwrap()).unwrap())
}

async fn claim(source: &BoxSource) -> Result<Vec<Claimed>, SourceError> {
    Ok(timeout(DEADLINE, source.claim(WINDOW)).await.expect("no event arrived")?.events)
}

async fn take(source: &BoxSource, count: usize) -> Vec<Claimed> {
    let mut taken = Vec::new();
    while taken.len() < count {
        taken.extend(claim(source).await.unwrap());
    }
    taken
}

async fn settle(source: &BoxSource, claimed: &[Claimed], verdict: &Verdict) {
    let settlement = |claimed: &Claimed| Settlement { ticket: claimed.ticket, verdict: verdict.clone() };
    source.settle(&Vec::from_iter(claimed.iter().map(settlement)), Instant::now()).await.unwrap();
}

/// Publishes at least `count` events, and returns their names.
async fn publish(source: &BoxSource, count: usize) -> Vec<String> {
    let mut names = Vec::new();
    while names.len() < count {
        let claimed = claim(source).await.unwrap();
        settle(source, &claimed, &Verdict::Published).await;
        names.extend(claimed.iter().map(name));
    }
    names
}
