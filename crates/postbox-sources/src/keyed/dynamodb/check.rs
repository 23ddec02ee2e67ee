//! `postbox check`: verifies the tables, the stream and the permissions, and states the order guarantee.

use super::client::{Aws, Connector};
use super::error::call;
use super::item::{self, Item};
use super::outbox::still_draining;
use super::stream::checkpoint::Checkpoint;
use super::stream::shards;
use super::tables::verify_state_table;
use crate::admin::{Finding, finding};
use crate::keyed::state::{self, lease};
use crate::keyed::{Outbox, ReadError};
use postbox_db::internal::refused;
use postbox_engine::SourceError;
use std::sync::Arc;

const SAMPLED_ITEMS: i32 = 100;
/// AWS throttles a shard that has more readers.
const READERS_MAX: usize = 2;

pub(super) async fn run(connector: Arc<Connector>) -> Vec<Finding> {
    let outbox: Arc<dyn Outbox> = connector.clone();
    let aws = match connector.connect().await {
        Ok(aws) => aws,
        Err(error) => return vec![finding(Err(error))],
    };

    let mut findings = vec![finding(check_stream(aws).await), finding(check_state_table(aws, &outbox).await)];
    // Both checks can fail with the same message, which is then shown once.
    findings.dedup();
    if findings.iter().any(|finding| !finding.is_ok()) {
        return findings;
    }

    findings.push(finding(check_items(aws).await));
    match check_replicas(aws).await {
        Ok(warning) => findings.extend(warning),
        Err(error) => findings.push(finding(Err(error))),
    }
    match check_positions(aws, &outbox).await {
        Ok(positions) => findings.extend(positions),
        Err(error) => findings.push(finding(Err(error))),
    }
    findings
}

async fn check_stream(aws: &Aws) -> Result<String, SourceError> {
    let table = &aws.options.table;
    // Here, "stream" is the table's DynamoDB stream. Reading one record from each readable shard tests the permissions.
    let arn = aws.stream_arn().await?;
    let read = async {
        let listing = shards::list(aws, &arn).await?;
        shards::peek(aws, &Checkpoint::start(arn.clone(), &listing), 1).await
    };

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
    if !is_global {
        return Ok(None);
    }

    Ok(Some(
        Finding::warning(format!(
            "table {name} has replicas, and replication can merge two writes of one item, which loses an event \
             of item_per_aggregate"
        ))
        .with_remedy("write with item_per_event, or write only in the relay's region".into()),
    ))
}

async fn check_state_table(aws: &Aws, outbox: &Arc<dyn Outbox>) -> Result<String, SourceError> {
    verify_state_table(aws).await?;
    state::try_requests(outbox).await?;
    Ok(format!("state table {}: can be read and written", aws.options.state_table))
}

pub(super) async fn sample(aws: &Aws) -> Result<Vec<Item>, SourceError> {
    let table = &aws.options.table;
    let page = call("Scan", table, aws.tables.scan().table_name(table).limit(SAMPLED_ITEMS).send()).await?;
    Ok(page.items.unwrap_or_default())
}

/// Infers the order guarantee from the keys of some items.
async fn check_items(aws: &Aws) -> Result<String, SourceError> {
    let table = aws.describe_existing(&aws.options.table).await?;
    let items = sample(aws).await?;

    let key_contains = |item: &&Item, name: &str| {
        let text = |name: &str| item.get(name).and_then(|value| value.as_s().or(value.as_n()).ok());
        let mut key = table.key_schema().iter().filter_map(|key| text(&key.attribute_name));
        text(name).is_some_and(|value| key.any(|key| key.contains(value.as_str())))
    };
    let per_event = items.iter().filter(|item| key_contains(item, "event_id")).count();
    let is_aggregate_item = |item: &&Item| key_contains(item, "aggregate_id") && !key_contains(item, "event_id");
    let per_aggregate = items.iter().filter(is_aggregate_item).count();

    let sampled = items.len();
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

/// Tests the checkpoint of each stream, and warns if there are too many streams.
async fn check_positions(aws: &Aws, outbox: &Arc<dyn Outbox>) -> Result<Vec<Finding>, SourceError> {
    let leases = lease::all(&**outbox).await?;
    let arn = aws.stream_arn().await?;

    let mut findings = Vec::new();
    for stored in &leases {
        let stream = &stored.stream;
        let checkpoint = Checkpoint::decode(&stored.checkpoint)?;
        let position = match shards::peek(aws, &checkpoint, 1).await {
            Err(error) => Err(error.for_stream(stream)),
            // The table has a new DynamoDB stream, and this postbox stream is still reading the previous one.
            Ok(_) if checkpoint.arn != arn => Err(still_draining(stream)),
            Ok(_) => Ok(format!("stream {stream}: its checkpoint is within the 24 hours that DynamoDB retains")),
        };
        findings.push(finding(position));
    }

    if leases.len() > READERS_MAX {
        let warning = format!("{} streams read the table, and AWS may throttle more than two", leases.len());
        findings.push(Finding::warning(warning));
    }
    Ok(findings)
}
