//! The requests to the state table, for one stream.

use super::write::{Fields, Update, Write, text};
use crate::dynamodb::client::Aws;
use crate::dynamodb::error::{Fault, call};
use crate::dynamodb::item::Item;
use aws_sdk_dynamodb::operation::transact_write_items::TransactWriteItemsError;
use aws_sdk_dynamodb::types::{KeysAndAttributes, ReturnValue};
use postbox_engine::{SourceError, SourceErrorKind};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::sleep;

/// DynamoDB's limit for the actions of a transaction, and for the keys of a batch read.
pub(in crate::dynamodb) const ITEMS_MAX: usize = 100;
/// The SDK does not retry a conflict with a transaction, or a throttled part of a request. These pauses do.
const PAUSES_MS: [u64; 9] = [0, 7, 19, 43, 97, 199, 401, 797, 1_601];

#[derive(Clone)]
pub(in crate::dynamodb) struct Store {
    pub(in crate::dynamodb) aws: Aws,
    pub(in crate::dynamodb) stream: String,
}

fn key(partition: String, sort: String) -> Item {
    [("pk".into(), text(partition)), ("sk".into(), text(sort))].into()
}

async fn pause(millis: u64) {
    if millis > 0 {
        sleep(Duration::from_millis(millis)).await;
    }
}

impl Store {
    pub(in crate::dynamodb) fn new(aws: &Aws, stream: &str) -> Store {
        Store { aws: aws.clone(), stream: stream.into() }
    }

    fn state_table(&self) -> &str {
        &self.aws.options.state_table
    }

    /// A table's name cannot contain `#`.
    fn partition(&self) -> String {
        format!("{}#{}", self.aws.options.table, self.stream)
    }

    pub(in crate::dynamodb) fn lease_key(&self) -> Item {
        key(self.aws.options.table.clone(), self.stream.clone())
    }

    /// The key of any other item of the stream.
    pub(in crate::dynamodb) fn key(&self, sort: String) -> Item {
        key(self.partition(), sort)
    }

    pub(in crate::dynamodb) async fn get(&self, key: Item) -> Result<Option<Item>, SourceError> {
        let request =
            self.aws.tables.get_item().table_name(self.state_table()).set_key(Some(key)).consistent_read(true);
        Ok(call("GetItem", self.state_table(), request.send()).await?.item)
    }

    /// The existing items with these sort keys, which must be distinct.
    pub(in crate::dynamodb) async fn get_all(&self, sorts: &[String]) -> Result<HashMap<String, Item>, SourceError> {
        let (table, mut found) = (self.state_table(), HashMap::new());
        for sorts in sorts.chunks(ITEMS_MAX) {
            let keys = Vec::from_iter(sorts.iter().map(|sort| self.key(sort.clone())));
            let mut left = KeysAndAttributes::builder().set_keys(Some(keys)).consistent_read(true).build().ok();
            let mut pauses = PAUSES_MS.into_iter();
            while let Some(keys) = left {
                pause(pauses.next().ok_or_else(|| self.contended("BatchGetItem"))?).await;
                let request = self.aws.tables.batch_get_item().request_items(table, keys);
                let response = call("BatchGetItem", table, request.send()).await?;
                for item in response.responses.into_iter().flat_map(HashMap::into_values).flatten() {
                    found.insert(item.required("sk")?, item);
                }
                left = response.unprocessed_keys.and_then(|mut left| left.remove(table));
            }
        }
        Ok(found)
    }

    /// Passes the stream's items to `each`, in the order of their sort keys. The range includes both ends.
    pub(in crate::dynamodb) async fn query(
        &self,
        range: [String; 2],
        each: impl FnMut(Item) -> Result<(), SourceError>,
    ) -> Result<(), SourceError> {
        query(&self.aws, self.partition(), Some(range), each).await
    }

    /// Returns the changed item, or `None` if a condition failed.
    pub(in crate::dynamodb) async fn update(&self, update: Update) -> Result<Option<Item>, SourceError> {
        let update = update.build(self.state_table());
        let request = (self.aws.tables.update_item().table_name(self.state_table()))
            .set_key(Some(update.key))
            .update_expression(update.update_expression)
            .set_condition_expression(update.condition_expression)
            .set_expression_attribute_names(update.expression_attribute_names)
            .set_expression_attribute_values(update.expression_attribute_values)
            .return_values(ReturnValue::AllNew);
        for millis in PAUSES_MS {
            pause(millis).await;
            match call("UpdateItem", self.state_table(), request.clone().send()).await {
                Err(fault) if fault.is("TransactionConflictException") => {}
                Err(fault) if fault.is("ConditionalCheckFailedException") => return Ok(None),
                updated => return Ok(Some(updated?.attributes.unwrap_or_default())),
            }
        }
        Err(self.contended("UpdateItem"))
    }

    /// Applies all writes and returns true, or applies none because a condition failed. The SDK adds an idempotency
    /// token, so its own retries never apply a transaction twice.
    pub(in crate::dynamodb) async fn transact(&self, writes: Vec<Write>) -> Result<bool, SourceError> {
        let items = writes.into_iter().map(|write| write.build(self.state_table())).collect();
        let request = self.aws.tables.transact_write_items().set_transact_items(Some(items));
        for millis in PAUSES_MS {
            pause(millis).await;
            let Err(error) = Box::pin(request.clone().send()).await else { return Ok(true) };
            let reasons = match error.as_service_error() {
                Some(TransactWriteItemsError::TransactionCanceledException(canceled)) => {
                    canceled.cancellation_reasons()
                }
                _ => &[],
            };
            let has = |code: &str| reasons.iter().any(|reason| reason.code() == Some(code));
            if has("ConditionalCheckFailed") {
                return Ok(false);
            }
            if !["TransactionConflict", "ThrottlingError", "ProvisionedThroughputExceeded"].into_iter().any(has) {
                return Err(Fault::new("TransactWriteItems", self.state_table(), error).into());
            }
        }
        Err(self.contended("TransactWriteItems"))
    }

    pub(in crate::dynamodb) fn contended(&self, operation: &str) -> SourceError {
        let problem =
            format!("DynamoDB {operation} on table {} was throttled or met conflicting writes", self.state_table());
        SourceError::new(SourceErrorKind::Unavailable, format!("{problem}; hint: try again, or raise its capacity"))
    }
}

pub(super) async fn query(
    aws: &Aws,
    partition: String,
    range: Option<[String; 2]>,
    mut each: impl FnMut(Item) -> Result<(), SourceError>,
) -> Result<(), SourceError> {
    let table = &aws.options.state_table;
    let request = aws.tables.query().table_name(table).consistent_read(true);
    let request = request.expression_attribute_values(":pk", text(partition));
    let request = match range {
        None => request.key_condition_expression("pk = :pk"),
        Some([first, last]) => request
            .key_condition_expression("pk = :pk AND sk BETWEEN :first AND :last")
            .expression_attribute_values(":first", text(first))
            .expression_attribute_values(":last", text(last)),
    };
    let mut start = None;
    loop {
        let page = call("Query", table, request.clone().set_exclusive_start_key(start).send()).await?;
        page.items.into_iter().flatten().try_for_each(&mut each)?;
        start = page.last_evaluated_key;
        if start.is_none() {
            return Ok(());
        }
    }
}
