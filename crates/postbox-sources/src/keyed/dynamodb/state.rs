//! The requests to the state table. Its keys are the strings `pk` and `sk`, and every read is strongly consistent. The SDK
//! does not retry a conflict with a transaction, or a throttled part of a request, so this module does.

use super::client::Connector;
use super::error::{Fault, call};
use super::write;
use crate::keyed::items::{EachItem, Item, Items, Key, PAUSES_MS, Update, Write, pause};
use async_trait::async_trait;
use aws_sdk_dynamodb::operation::transact_write_items::TransactWriteItemsError;
use aws_sdk_dynamodb::types::{AttributeValue, KeysAndAttributes, ReturnValue};
use postbox_engine::{SourceError, SourceErrorKind};
use std::collections::HashMap;

/// DynamoDB's limit for a batch read.
const KEYS_MAX: usize = 100;
/// The reasons for a canceled transaction after which another attempt can succeed.
const RETRIED_REASONS: [&str; 3] = ["TransactionConflict", "ThrottlingError", "ProvisionedThroughputExceeded"];

#[async_trait]
impl Items for Connector {
    async fn get(&self, key: &Key) -> Result<Option<Item>, SourceError> {
        let table = &self.options.state_table;
        let request = self.connect().await?.tables.get_item().table_name(table).consistent_read(true);
        let request = request.set_key(Some(write::key(key.clone())));
        call("GetItem", table, request.send()).await?.item.map(write::item).transpose()
    }

    async fn get_all(&self, keys: &[Key]) -> Result<Vec<Item>, SourceError> {
        let table = &self.options.state_table;
        let mut found = Vec::new();
        for keys in keys.chunks(KEYS_MAX) {
            let keys = Vec::from_iter(keys.iter().cloned().map(write::key));
            let mut left = KeysAndAttributes::builder().set_keys(Some(keys)).consistent_read(true).build().ok();

            // A throttled response leaves some keys unprocessed, and those are requested again. The first pause is 0.
            let mut pauses = PAUSES_MS.into_iter();
            while let Some(keys) = left {
                pause(pauses.next().ok_or_else(|| self.contended("BatchGetItem"))?).await;
                let request = self.connect().await?.tables.batch_get_item().request_items(table, keys);
                let response = call("BatchGetItem", table, request.send()).await?;

                found.extend(response.responses.into_iter().flat_map(HashMap::into_values).flatten());
                left = response.unprocessed_keys.and_then(|mut left| left.remove(table));
            }
        }
        found.into_iter().map(write::item).collect()
    }

    async fn query(&self, partition: &str, range: Option<[String; 2]>, each: EachItem<'_>) -> Result<(), SourceError> {
        let table = &self.options.state_table;
        let request = self.connect().await?.tables.query().table_name(table).consistent_read(true);
        let request = request.expression_attribute_values(":pk", AttributeValue::S(partition.into()));
        let request = match range {
            None => request.key_condition_expression("pk = :pk"),
            Some([first, last]) => request
                .key_condition_expression("pk = :pk AND sk BETWEEN :first AND :last")
                .expression_attribute_values(":first", AttributeValue::S(first))
                .expression_attribute_values(":last", AttributeValue::S(last)),
        };

        let mut start = None;
        loop {
            let page = call("Query", table, request.clone().set_exclusive_start_key(start).send()).await?;
            for item in page.items.into_iter().flatten() {
                each(write::item(item)?)?;
            }

            start = page.last_evaluated_key;
            if start.is_none() {
                return Ok(());
            }
        }
    }

    async fn update(&self, update: Update) -> Result<Option<Item>, SourceError> {
        let table = &self.options.state_table;
        let update = write::update(update, table);
        let aws = self.connect().await?;
        let request = aws
            .tables
            .update_item()
            .table_name(table)
            .set_key(Some(update.key))
            .update_expression(update.update_expression)
            .set_condition_expression(update.condition_expression)
            .set_expression_attribute_names(update.expression_attribute_names)
            .set_expression_attribute_values(update.expression_attribute_values)
            .return_values(ReturnValue::AllNew);

        for millis in PAUSES_MS {
            pause(millis).await;
            match call("UpdateItem", table, request.clone().send()).await {
                Err(fault) if fault.is("TransactionConflictException") => {}
                Err(fault) if fault.is("ConditionalCheckFailedException") => return Ok(None),
                updated => return write::item(updated?.attributes.unwrap_or_default()).map(Some),
            }
        }
        Err(self.contended("UpdateItem"))
    }

    /// The SDK adds an idempotency token, so its own retries never apply a transaction twice.
    async fn transact(&self, writes: Vec<Write>) -> Result<bool, SourceError> {
        let table = &self.options.state_table;
        let actions = writes.into_iter().map(|action| write::action(action, table)).collect();
        let request = self.connect().await?.tables.transact_write_items().set_transact_items(Some(actions));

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
            if !RETRIED_REASONS.into_iter().any(has) {
                return Err(Fault::new("TransactWriteItems", table, error).into());
            }
        }
        Err(self.contended("TransactWriteItems"))
    }

    fn contended(&self, operation: &str) -> SourceError {
        let table = &self.options.state_table;
        let problem = format!("DynamoDB {operation} on table {table} was throttled or met conflicting writes");
        SourceError::new(SourceErrorKind::Unavailable, format!("{problem}; hint: try again, or raise its capacity"))
    }
}
