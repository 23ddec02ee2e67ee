//! Implements [`Transaction`] for sea-orm 2 on PostgreSQL.
//!
//! `ask` runs a statement, and returns the first column of its first row as text.

use crate::transaction::{DatabaseError, Transaction, Value, sealed::Sealed};
use ::sea_orm::{ConnectionTrait, DatabaseTransaction, DbBackend, DbErr, RuntimeErr, Statement};

impl Sealed for &DatabaseTransaction {}
impl Sealed for &mut DatabaseTransaction {}

impl Transaction for &mut DatabaseTransaction {
    async fn ask(self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
        Transaction::ask(&*self, sql, values).await
    }
}

impl Transaction for &DatabaseTransaction {
    async fn ask(self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
        let values = values.iter().map(|value| match *value {
            Value::Text(text) => text.map(ToOwned::to_owned).into(),
            Value::Bytes(bytes) => bytes.map(ToOwned::to_owned).into(),
            Value::BigInt(number) => number.into(),
            Value::Int(number) => number.into(),
            Value::Bool(flag) => flag.into(),
        });
        let statement = Statement::from_sql_and_values(DbBackend::Postgres, sql, values);

        let row = self.query_one_raw(statement).await.map_err(database_error)?;
        row.map_or(Ok(None), |row| row.try_get_by_index(0)).map_err(database_error)
    }
}

fn database_error(error: DbErr) -> DatabaseError {
    let server_error = match &error {
        DbErr::Exec(RuntimeErr::SqlxError(error)) | DbErr::Query(RuntimeErr::SqlxError(error)) => {
            error.as_database_error()
        }
        _ => None,
    };

    let sqlstate = server_error.and_then(|error| error.code()).map(|code| code.into_owned());
    let message = server_error.map_or_else(|| error.to_string(), |error| error.message().to_owned());
    DatabaseError::new(sqlstate, message, error)
}
