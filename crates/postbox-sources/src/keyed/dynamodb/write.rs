//! Turns the state's writes into DynamoDB's expressions, and DynamoDB's items into the state's.

use super::item::Item as Attributes;
use crate::keyed::items::{Item, Key, Update, Value, Write, damaged};
use aws_sdk_dynamodb::primitives::Blob;
use aws_sdk_dynamodb::types::{self, AttributeValue, TransactWriteItem};
use postbox_engine::SourceError;
use std::collections::HashMap;

pub(super) fn key(key: Key) -> Attributes {
    [("pk".into(), AttributeValue::S(key.partition)), ("sk".into(), AttributeValue::S(key.sort))].into()
}

pub(super) fn item(stored: Attributes) -> Result<Item, SourceError> {
    let sort = stored.get("sk").and_then(|sort| sort.as_s().ok()).ok_or_else(|| damaged("sk"))?.clone();
    let attribute = |(name, value)| match value {
        AttributeValue::S(text) => Some((name, Value::Text(text))),
        AttributeValue::N(digits) => Some((name, Value::Number(digits))),
        AttributeValue::B(bytes) => Some((name, Value::Bytes(bytes.into_inner()))),
        _ => None,
    };
    Ok(Item { sort, attributes: stored.into_iter().filter_map(attribute).collect() })
}

/// The names and values of an expression. Many plain words are reserved, so every name gets a placeholder.
#[derive(Default)]
struct Placeholders {
    names: HashMap<String, String>,
    values: Attributes,
}

impl Placeholders {
    fn name(&mut self, name: &str) -> String {
        self.names.insert(format!("#{name}"), name.into());
        format!("#{name}")
    }

    fn value(&mut self, value: Value) -> String {
        let placeholder = format!(":v{}", self.values.len());
        let value = match value {
            Value::Text(text) => AttributeValue::S(text),
            Value::Number(digits) => AttributeValue::N(digits),
            Value::Bytes(bytes) => AttributeValue::B(Blob::new(bytes)),
        };
        self.values.insert(placeholder.clone(), value);
        placeholder
    }

    fn equation(&mut self, name: &str, value: Value) -> String {
        format!("{} = {}", self.name(name), self.value(value))
    }
}

/// Builds the update expression, such as `SET #a = :v0 ADD #b :v1 REMOVE #c`, and the condition expression. DynamoDB
/// refuses an empty clause or map, so those are left out.
pub(super) fn update(update: Update, table: &str) -> types::Update {
    let mut used = Placeholders::default();

    let mut set = Vec::new();
    let mut remove = Vec::new();
    for (name, value) in update.assignments {
        match value {
            Some(value) => set.push(used.equation(&name, value)),
            None => remove.push(used.name(&name)),
        }
    }

    let mut add = Vec::new();
    for (name, amount) in update.increments {
        add.push(format!("{} {}", used.name(name), used.value(Value::Number(amount.to_string()))));
    }

    let mut conditions = Vec::new();
    for (name, value) in update.conditions {
        conditions.push(match value {
            Some(value) => used.equation(name, value),
            None => format!("attribute_not_exists({})", used.name(name)),
        });
    }

    let clauses = [("SET", set), ("ADD", add), ("REMOVE", remove)].into_iter().filter(|(_, parts)| !parts.is_empty());
    let expression = Vec::from_iter(clauses.map(|(verb, parts)| format!("{verb} {}", parts.join(", "))));

    types::Update::builder()
        .table_name(table)
        .set_key(Some(key(update.key)))
        .update_expression(expression.join(" "))
        .set_condition_expression((!conditions.is_empty()).then(|| conditions.join(" AND ")))
        .set_expression_attribute_names(Some(used.names))
        .set_expression_attribute_values((!used.values.is_empty()).then_some(used.values))
        .build()
        .expect("the table, key and expression are set")
}

/// One write of a transaction.
pub(super) fn action(write: Write, table: &str) -> TransactWriteItem {
    let action = TransactWriteItem::builder();
    let delete = types::Delete::builder().table_name(table);
    let delete = match write {
        Write::Update(change) => return action.update(update(change, table)).build(),
        Write::Delete(item) => delete.set_key(Some(key(item))),
        Write::DeleteLease { key: lease, epoch } => delete
            .set_key(Some(key(lease)))
            .condition_expression("epoch = :e")
            .expression_attribute_values(":e", AttributeValue::N(epoch.to_string())),
    };
    action.delete(delete.build().expect("the table and key are set")).build()
}
