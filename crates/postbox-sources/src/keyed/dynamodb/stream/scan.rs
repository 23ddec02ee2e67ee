//! Scans the outbox table, to resend the items that still exist after a stream has lost its position.

use super::ReadError;
use super::checkpoint::Step;
use super::shards::Entry;
use crate::keyed::dynamodb::client::Aws;
use crate::keyed::dynamodb::error::call;
use crate::keyed::dynamodb::item::{self, Item};
use crate::keyed::now;
use aws_sdk_dynamodb::primitives::Blob;
use aws_sdk_dynamodb::types::AttributeValue;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Scan {
    /// Older items are skipped. Microseconds since the Unix epoch.
    since: Option<i64>,
    /// The names of the table's key attributes.
    key: Vec<String>,
    /// The key of the last item read.
    after: Option<BTreeMap<String, KeyValue>>,
}

/// The types that a key attribute can have.
#[derive(Clone, Debug, Deserialize, Serialize)]
enum KeyValue {
    S(String),
    N(String),
    B(Vec<u8>),
}

impl Scan {
    pub(super) fn new(since: Option<i64>, key: Vec<String>) -> Scan {
        Scan { since, key, after: None }
    }

    /// Reads one page. Its last entry moves the scan past the page, or ends the scan.
    pub(super) async fn next(&self, aws: &Aws) -> Result<Vec<Entry>, ReadError> {
        let to_attribute = |(name, value)| match value {
            KeyValue::S(text) => (name, AttributeValue::S(text)),
            KeyValue::N(number) => (name, AttributeValue::N(number)),
            KeyValue::B(bytes) => (name, AttributeValue::B(Blob::new(bytes))),
        };

        let table = &aws.options.table;
        let start = self.after.clone().map(|key| key.into_iter().map(to_attribute).collect());
        let request = aws.tables.scan().table_name(table).consistent_read(true).set_exclusive_start_key(start);
        let page = call("Scan", table, request.send()).await?;

        let entry = |item: Item| {
            let is_wanted = self.since.zip(item::created_at(&item)).is_none_or(|(since, created)| created >= since);
            Entry { step: Step::Scanned(Some(self.past(&item))), item: is_wanted.then_some(item), time: now() }
        };
        let end = Entry::step(Step::Scanned(page.last_evaluated_key.map(|key| self.past(&key))));
        Ok(page.items.into_iter().flatten().map(entry).chain([end]).collect())
    }

    /// This scan, positioned after the item.
    fn past(&self, item: &Item) -> Scan {
        let value = |name: &String| match item.get(name)? {
            AttributeValue::S(text) => Some((name.clone(), KeyValue::S(text.clone()))),
            AttributeValue::N(number) => Some((name.clone(), KeyValue::N(number.clone()))),
            AttributeValue::B(bytes) => Some((name.clone(), KeyValue::B(bytes.as_ref().into()))),
            _ => None,
        };
        Scan { after: Some(self.key.iter().filter_map(value).collect()), ..self.clone() }
    }
}
