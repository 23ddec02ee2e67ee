//! Implements [`Transaction`] for tokio-postgres. This also covers pools whose transactions dereference to its type.

use crate::transaction::{DatabaseError, Transaction, Value, sealed::Sealed};
use ::tokio_postgres::types::{ToSql, Type};

impl Sealed for &::tokio_postgres::Transaction<'_> {}
impl Sealed for &mut ::tokio_postgres::Transaction<'_> {}

fn typed<'v>(value: &'v Value<'v>) -> (&'v (dyn ToSql + Sync), Type) {
    match value {
        Value::Text(text) => (text, Type::TEXT),
        Value::Bytes(bytes) => (bytes, Type::BYTEA),
        Value::BigInt(number) => (number, Type::INT8),
        Value::Int(number) => (number, Type::INT4),
        Value::Bool(flag) => (flag, Type::BOOL),
    }
}

impl Transaction for &mut ::tokio_postgres::Transaction<'_> {
    async fn ask(self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
        Transaction::ask(&*self, sql, values).await
    }
}

impl Transaction for &::tokio_postgres::Transaction<'_> {
    /// Returns the first column of the first row, which must be text. `None` stands for no row, or for `NULL`.
    async fn ask(self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
        let values: Vec<_> = values.iter().map(typed).collect();

        // Explicit types need one round trip and no named statement, so this works behind a transaction pooler.
        match self.query_typed(sql, &values).await {
            Ok(rows) => Ok(rows.first().and_then(|row| row.get(0))),
            Err(error) => {
                let sqlstate = error.code().map(|code| code.code().to_owned());
                let message = error.as_db_error().map_or_else(|| error.to_string(), |db| db.message().to_owned());
                Err(DatabaseError::new(sqlstate, message, error))
            }
        }
    }
}
