//! `postbox check`: verifies the tables, the stream and the permissions, and states the order guarantee.

use super::tables::verify_state_table;
use crate::admin::{Finding, RoutingSample};
use crate::dynamodb::client::{Aws, Connector};
use crate::dynamodb::error::call;
use crate::dynamodb::item::{self, Item};
use crate::dynamodb::state::lease;
use crate::dynamodb::state::store::Store;
use crate::dynamodb::state::write::{Fields, Update, Write, number};
use crate::dynamodb::stream::checkpoint::Checkpoint;
use crate::dynamodb::stream::{ReadError, shards};
use crate::error::refused;
use postbox_engine::SourceError;

const SAMPLED_ITEMS: i32 = 100;
/// AWS throttles a shard that has more readers.
const READERS_MAX: usize = 2;

pub(super) async fn run(connector: &Connector) -> Vec<Finding> {
    let aws = match connector.connect().await {
        Ok(aws) => aws,
        Err(error) => return vec![finding(Err(error))],
    };
    let mut findings = vec![finding(check_stream(aws).await), finding(check_state_table(aws).await)];
    findings.dedup();
    if findings.iter().all(|finding| finding.ok) {
        findings.push(finding(check_items(aws).await));
        findings.extend(check_replicas(aws).await.unwrap_or_else(|error| Some(finding(Err(error)))));
        findings.extend(check_positions(aws).await.unwrap_or_else(|error| vec![finding(Err(error))]));
    }
    findings
}

fn finding(result: Result<String, SourceError>) -> Finding {
    match result {
        Ok(what) => Finding { ok: true, what, remedy: None },
        Err(SourceError { message, .. }) => match message.split_once("; hint: ") {
            Some((what, hint)) => Finding { ok: false, what: what.into(), remedy: Some(hint.into()) },
            None => Finding { ok: false, what: message, remedy: None },
        },
    }
}

async fn check_stream(aws: &Aws) -> Result<String, SourceError> {
    let (table, arn) = (&aws.options.table, aws.stream_arn().await?);
    let read = async { shards::peek(aws, &Checkpoint::start(arn.clone(), &shards::list(aws, &arn).await?), 1).await };
    match read.await {
        Ok(_) => Ok(format!("table {table}: its stream has new images and can be read")),
        Err(ReadError::Failed(error)) => Err(error),
        Err(ReadError::Lost(reason)) => Err(refused(format!("table {table}: {reason}; hint: run the check again"))),
    }
}

/// Replication between regions keeps only the last version of an item, so its stream may lack the versions before.
async fn check_replicas(aws: &Aws) -> Result<Option<Finding>, SourceError> {
    let name = &aws.options.table;
    let table = call("DescribeTable", name, aws.tables.describe_table().table_name(name).send()).await?.table;
    let is_global = table.is_some_and(|table| !table.replicas().is_empty() || table.global_table_version.is_some());
    Ok(is_global.then(|| Finding {
        ok: true,
        what: format!(
            "warning: table {name} has replicas, and replication can merge two writes of one item, which loses an event \
             of item_per_aggregate"
        ),
        remedy: Some("write with item_per_event, or write only in the relay's region".into()),
    }))
}

/// Sends each kind of request that a relay sends. The writes have a condition that fails.
async fn check_state_table(aws: &Aws) -> Result<String, SourceError> {
    verify_state_table(aws).await?;
    let store = Store::new(aws, &format!("check-{}", uuid::Uuid::now_v7()));
    store.lease().await?;
    store.get_all(&["check".into()]).await?;
    store.batches_after(0).await?;
    let impossible = Update::new(store.lease_key()).require("epoch", number(0)).set("epoch", number(0));
    store.update(impossible.clone()).await?;
    store.transact(vec![impossible.into(), Write::Delete(store.key("check".into()))]).await?;
    Ok(format!("state table {}: can be read and written", aws.options.state_table))
}

async fn sample(aws: &Aws) -> Result<Vec<Item>, SourceError> {
    let table = &aws.options.table;
    let page = call("Scan", table, aws.tables.scan().table_name(table).limit(SAMPLED_ITEMS).send()).await?;
    Ok(page.items.unwrap_or_default())
}

/// Infers the order guarantee from the keys of some items.
async fn check_items(aws: &Aws) -> Result<String, SourceError> {
    let (table, items) = (aws.describe_existing(&aws.options.table).await?, sample(aws).await?);
    let key_contains = |item: &&Item, name: &str| {
        let mut key = table.key_schema().iter().filter_map(|key| item.optional::<String>(&key.attribute_name));
        item.optional::<String>(name).is_some_and(|value| key.any(|key| key.contains(&value)))
    };
    let per_event = items.iter().filter(|item| key_contains(item, "event_id")).count();
    let is_aggregate_item = |item: &&Item| key_contains(item, "aggregate_id") && !key_contains(item, "event_id");
    let (per_aggregate, sampled) = (items.iter().filter(is_aggregate_item).count(), items.len());
    let verdict = if per_event > 0 {
        format!("{per_event} of {sampled} sampled items are keyed by their event, and such events have NO order")
    } else if sampled > 0 && per_aggregate == sampled {
        format!("all {sampled} sampled items are keyed by their aggregate, which is in order if it has only one item")
    } else {
        "an aggregate is in order only if all its events overwrite one item".into()
    };
    let invalid = items.iter().find_map(|item| item::parse(item, 0, 0).event.unreadable().map(str::to_owned));
    let warning = invalid.map(|problem| format!("; warning: a sampled item is not an event: {problem}"));
    Ok(format!("order: DynamoDB Streams orders only the writes to one item; {verdict}{}", warning.unwrap_or_default()))
}

async fn check_positions(aws: &Aws) -> Result<Vec<Finding>, SourceError> {
    let (leases, arn, mut findings) = (lease::all(aws).await?, aws.stream_arn().await?, Vec::new());
    for stored in &leases {
        let stream = &stored.stream;
        findings.push(finding(match shards::peek(aws, &stored.checkpoint, 1).await {
            Err(error) => Err(error.for_stream(stream)),
            Ok(_) if stored.checkpoint.arn != arn => Err(super::streams::still_draining(stream)),
            Ok(_) => Ok(format!("stream {stream}: its checkpoint is within the 24 hours that DynamoDB retains")),
        }));
    }
    if leases.len() > READERS_MAX {
        let warning = format!("warning: {} streams read the table, and AWS may throttle more than two", leases.len());
        findings.push(finding(Ok(warning)));
    }
    Ok(findings)
}

/// A scan has no order, so these are not the newest events.
pub(super) async fn routing_samples(aws: &Aws) -> Result<Vec<RoutingSample>, SourceError> {
    let mut samples = Vec::new();
    for event in sample(aws).await?.iter().map(|item| item::parse(item, 0, 0).event) {
        let sample = RoutingSample {
            aggregate_type: event.aggregate_type().into(),
            event_type: event.event_type().into(),
            destination: event.destination().map(Into::into),
        };
        if event.unreadable().is_none() && !samples.contains(&sample) {
            samples.push(sample);
        }
    }
    Ok(samples)
}
