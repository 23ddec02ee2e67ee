//! Runs one-off statements. An unnamed statement takes one round trip, where the driver's default takes two.

use super::session::{Role, Session};
use bytes::BytesMut;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Error, Row};

type Parameters<'a> = &'a [&'a (dyn ToSql + Sync)];

/// These methods replace the driver's methods of the same names. Prepared statements use `client` directly.
impl Session {
    pub async fn query(&self, sql: &str, values: Parameters<'_>) -> Result<Vec<Row>, Error> {
        match self.typed(values) {
            Some(typed) => Box::pin(self.client.query_typed(sql, &typed)).await,
            None => self.client.query(sql, values).await,
        }
    }

    pub async fn query_one(&self, sql: &str, values: Parameters<'_>) -> Result<Row, Error> {
        match self.typed(values) {
            Some(typed) => Box::pin(self.client.query_typed_one(sql, &typed)).await,
            None => self.client.query_one(sql, values).await,
        }
    }

    pub async fn query_opt(&self, sql: &str, values: Parameters<'_>) -> Result<Option<Row>, Error> {
        match self.typed(values) {
            Some(typed) => Box::pin(self.client.query_typed_opt(sql, &typed)).await,
            None => self.client.query_opt(sql, values).await,
        }
    }

    pub async fn execute(&self, sql: &str, values: Parameters<'_>) -> Result<u64, Error> {
        match self.typed(values) {
            Some(typed) => Box::pin(self.client.execute_typed(sql, &typed)).await,
            None => self.client.execute(sql, values).await,
        }
    }

    /// The values with their SQL types, which a statement needs to run in one round trip. Only admin queries keep to
    /// the types that are listed here. For values on other sessions this returns `None`, so that the server infers
    /// their types.
    fn typed<'a>(&self, values: Parameters<'a>) -> Option<Vec<(&'a (dyn ToSql + Sync), Type)>> {
        const TYPES: [Type; 13] = [
            Type::TEXT,
            Type::INT8,
            Type::INT4,
            Type::INT2,
            Type::FLOAT8,
            Type::BOOL,
            Type::BYTEA,
            Type::TEXT_ARRAY,
            Type::INT8_ARRAY,
            Type::INT4_ARRAY,
            Type::INT2_ARRAY,
            Type::BOOL_ARRAY,
            Type::BYTEA_ARRAY,
        ];
        // `ToSql` does not name a value's type, so this takes the first type in which the value can be encoded. If
        // there is none, TEXT makes the driver fail the statement with its own conversion error.
        let type_of = |value: &dyn ToSql| {
            TYPES
                .into_iter()
                .find(|kind| value.to_sql_checked(kind, &mut BytesMut::new()).is_ok())
                .unwrap_or(Type::TEXT)
        };

        let are_types_known = self.role == Role::Admin || values.is_empty();
        are_types_known.then(|| values.iter().map(|value| (*value, type_of(*value))).collect())
    }
}
