//! Builds conditional writes, and converts attribute values.

use crate::dynamodb::item::Item;
use crate::error::refused;
use aws_sdk_dynamodb::types::{self, AttributeValue, TransactWriteItem};
use postbox_engine::SourceError;
use std::collections::HashMap;
use std::str::FromStr;

/// Errors and names are cut to this many characters, so that an item stays far below the size limit.
const TEXT_CHARS_MAX: usize = 2_000;

pub(in crate::dynamodb) fn number(value: impl ToString) -> AttributeValue {
    AttributeValue::N(value.to_string())
}

pub(in crate::dynamodb) fn text(value: impl Into<String>) -> AttributeValue {
    AttributeValue::S(value.into())
}

pub(in crate::dynamodb) fn short_text(value: &str) -> AttributeValue {
    text(String::from_iter(value.chars().take(TEXT_CHARS_MAX)))
}

/// Typed access to an item of the state table.
pub(in crate::dynamodb) trait Fields {
    /// Parses a string or a number.
    fn optional<T: FromStr>(&self, name: &str) -> Option<T>;

    fn required<T: FromStr>(&self, name: &str) -> Result<T, SourceError> {
        self.optional(name).ok_or_else(|| damaged(name))
    }
}

impl Fields for Item {
    fn optional<T: FromStr>(&self, name: &str) -> Option<T> {
        let value = self.get(name)?;
        value.as_s().or(value.as_n()).ok()?.parse().ok()
    }
}

pub(in crate::dynamodb) fn damaged(attribute: &str) -> SourceError {
    refused(format!(
        "an item in the state table has no valid {attribute}; hint: use the postbox version that wrote it, and let \
         nothing else change the table"
    ))
}

/// Creates or changes one item, if its conditions hold.
#[derive(Clone, Default)]
pub(in crate::dynamodb) struct Update {
    key: Item,
    /// The clauses of `SET`, `ADD` and `REMOVE`.
    clauses: [Vec<String>; 3],
    conditions: Vec<String>,
    names: HashMap<String, String>,
    values: Item,
}

impl Update {
    pub(in crate::dynamodb) fn new(key: Item) -> Update {
        Update { key, ..Update::default() }
    }

    /// `None` removes the attribute.
    pub(in crate::dynamodb) fn set(mut self, name: &str, value: impl Into<Option<AttributeValue>>) -> Update {
        let name = self.name(name);
        match value.into().map(|value| self.value(value)) {
            Some(value) => self.clauses[0].push(format!("{name} = {value}")),
            None => self.clauses[2].push(name),
        }
        self
    }

    pub(in crate::dynamodb) fn add(mut self, name: &str, amount: i64) -> Update {
        let clause = format!("{} {}", self.name(name), self.value(number(amount)));
        self.clauses[1].push(clause);
        self
    }

    /// `None` requires that the attribute is absent.
    pub(in crate::dynamodb) fn require(mut self, name: &str, value: impl Into<Option<AttributeValue>>) -> Update {
        let name = self.name(name);
        let condition = match value.into() {
            Some(value) => format!("{name} = {}", self.value(value)),
            None => format!("attribute_not_exists({name})"),
        };
        self.conditions.push(condition);
        self
    }

    /// Many plain words are reserved in expressions, so every name gets a placeholder.
    fn name(&mut self, name: &str) -> String {
        self.names.insert(format!("#{name}"), name.into());
        format!("#{name}")
    }

    fn value(&mut self, value: AttributeValue) -> String {
        let placeholder = format!(":v{}", self.values.len());
        self.values.insert(placeholder.clone(), value);
        placeholder
    }

    pub(super) fn build(self, table: &str) -> types::Update {
        let clauses = ["SET", "ADD", "REMOVE"].iter().zip(&self.clauses).filter(|(_, clauses)| !clauses.is_empty());
        let expression = Vec::from_iter(clauses.map(|(verb, clauses)| format!("{verb} {}", clauses.join(", "))));
        types::Update::builder()
            .table_name(table)
            .set_key(Some(self.key))
            .update_expression(expression.join(" "))
            .set_condition_expression((!self.conditions.is_empty()).then(|| self.conditions.join(" AND ")))
            .set_expression_attribute_names(Some(self.names))
            .set_expression_attribute_values((!self.values.is_empty()).then_some(self.values))
            .build()
            .expect("the table, key and expression are set")
    }
}

/// One action of a transaction.
#[derive(Clone)]
pub(in crate::dynamodb) enum Write {
    Update(Box<Update>),
    /// Deletes the item with this key.
    Delete(Item),
    /// Deletes a lease item, if it has this epoch.
    DeleteLease {
        key: Item,
        epoch: AttributeValue,
    },
}

impl From<Update> for Write {
    fn from(update: Update) -> Write {
        Write::Update(Box::new(update))
    }
}

impl Write {
    /// The size of the strings and binary values that are written.
    pub(in crate::dynamodb) fn bytes(&self) -> usize {
        let Write::Update(update) = self else { return 0 };
        let bytes = |value: &AttributeValue| match value {
            AttributeValue::S(text) => text.len(),
            AttributeValue::B(bytes) => bytes.as_ref().len(),
            _ => 0,
        };
        update.values.values().map(bytes).sum()
    }

    pub(super) fn build(self, table: &str) -> TransactWriteItem {
        let item = TransactWriteItem::builder();
        let delete = types::Delete::builder().table_name(table);
        let delete = match self {
            Write::Update(update) => return item.update(update.build(table)).build(),
            Write::Delete(key) => delete.set_key(Some(key)),
            Write::DeleteLease { key, epoch } => {
                delete.set_key(Some(key)).condition_expression("epoch = :e").expression_attribute_values(":e", epoch)
            }
        };
        item.delete(delete.build().expect("the table and key are set")).build()
    }
}
