//! Adapters for diesel 2.4 and diesel-async 0.10. Diesel has no transaction type, so [`Tx`] wraps a connection and
//! checks at run time that a transaction is open.

use crate::transaction::{DatabaseError, Transaction, Value, sealed::Sealed};
use ::diesel::connection::{Connection, LoadConnection, TransactionManager, TransactionManagerStatus};
use ::diesel::deserialize::{self, FromSql, QueryableByName};
use ::diesel::pg::Pg;
use ::diesel::query_builder::{BoxedSqlQuery, SqlQuery};
use ::diesel::row::{Field, NamedRow, Row};
use ::diesel::sql_types::{BigInt, Binary, Bool, Integer, Nullable, Text};
use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// A diesel connection with an open transaction. With diesel-async:
///
/// ```
/// # #[cfg(feature = "diesel-async")]
/// async fn place(
///     connection: &mut diesel_async::AsyncPgConnection,
/// ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
///     use diesel_async::AsyncConnection;
///     connection.transaction(async |connection| {
///         // your own statements
///         let event = postbox::Event::new("order", "42", "order.placed");
///         postbox::publish(postbox::diesel::Tx::of_async(connection)?, &event).await?;
///         Ok(())
///     }).await
/// }
/// ```
/// With synchronous diesel, wrap the call in [`now`]:
/// ```
/// fn place(
///     connection: &mut impl diesel::connection::LoadConnection<Backend = diesel::pg::Pg>,
/// ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
///     connection.transaction(|connection| {
///         let event = postbox::Event::new("order", "42", "order.placed");
///         postbox::diesel::now(postbox::publish(postbox::diesel::Tx::of(connection)?, &event))?;
///         Ok(())
///     })
/// }
/// ```
pub struct Tx<'c, C>(&'c mut C);

impl<'c, C: LoadConnection<Backend = Pg>> Tx<'c, C> {
    /// Wraps a synchronous connection inside `connection.transaction(..)`.
    ///
    /// # Errors
    /// Fails if no transaction is open, because the event would then commit separately from your data.
    pub fn of(connection: &'c mut C) -> Result<Tx<'c, C>, DatabaseError> {
        require_transaction(C::TransactionManager::transaction_manager_status_mut(connection))?;
        Ok(Tx(connection))
    }
}

fn require_transaction(status: &TransactionManagerStatus) -> Result<(), DatabaseError> {
    match status.transaction_depth() {
        Ok(Some(_)) => Ok(()),
        // The database was not asked, so the error has no SQLSTATE and an empty cause.
        Ok(None) => Err(DatabaseError::new(
            None,
            "this connection has no open transaction; hint: call postbox inside `connection.transaction(..)`",
            "",
        )),
        Err(error) => Err(database_error(error)),
    }
}

/// Runs a postbox call on a synchronous diesel connection and returns its result. No async runtime is needed.
///
/// # Panics
/// Panics if the future is not ready when first polled, as happens with an asynchronous driver.
pub fn now<F: Future>(call: F) -> F::Output {
    match pin!(call).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("postbox::diesel::now needs a synchronous connection; hint: use `.await` instead"),
    }
}

/// The first column of a row. `Transaction::ask`, through which postbox runs its statements, returns only one text value.
struct TextColumn(Option<String>);

impl QueryableByName<Pg> for TextColumn {
    fn build<'a>(row: &impl NamedRow<'a, Pg>) -> deserialize::Result<TextColumn> {
        let field = Row::get(row, 0).ok_or("the statement returned no column")?;
        FromSql::<Nullable<Text>, Pg>::from_nullable_sql(field.value()).map(TextColumn)
    }
}

fn query<'v>(sql: &str, values: &[Value<'v>]) -> BoxedSqlQuery<'v, Pg, SqlQuery> {
    values.iter().fold(::diesel::sql_query(sql).into_boxed(), |query, value| match *value {
        Value::Text(text) => query.bind::<Nullable<Text>, _>(text),
        Value::Bytes(bytes) => query.bind::<Nullable<Binary>, _>(bytes),
        Value::BigInt(number) => query.bind::<Nullable<BigInt>, _>(number),
        Value::Int(number) => query.bind::<Integer, _>(number),
        Value::Bool(flag) => query.bind::<Bool, _>(flag),
    })
}

fn single_value(rows: Result<Vec<TextColumn>, ::diesel::result::Error>) -> Result<Option<String>, DatabaseError> {
    rows.map(|mut rows| rows.pop().and_then(|row| row.0)).map_err(database_error)
}

fn database_error(error: ::diesel::result::Error) -> DatabaseError {
    let (sqlstate, message) = match &error {
        ::diesel::result::Error::DatabaseError(_, info) => {
            (info.sqlstate().map(|sqlstate| sqlstate.to_string()), info.message().to_owned())
        }
        _ => (None, error.to_string()),
    };
    DatabaseError::new(sqlstate, message, error)
}

/// Gives access to the connection for your own statements.
impl<C> Deref for Tx<'_, C> {
    type Target = C;

    fn deref(&self) -> &C {
        self.0
    }
}

impl<C> DerefMut for Tx<'_, C> {
    fn deref_mut(&mut self) -> &mut C {
        self.0
    }
}

impl<C> Sealed for Tx<'_, C> {}
impl<C> Sealed for &mut Tx<'_, C> {}

impl<C: LoadConnection<Backend = Pg> + Connection + Send> Transaction for Tx<'_, C> {
    async fn ask(mut self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
        Transaction::ask(&mut self, sql, values).await
    }
}

impl<C: LoadConnection<Backend = Pg> + Connection + Send> Transaction for &mut Tx<'_, C> {
    async fn ask(self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
        single_value(::diesel::RunQueryDsl::load(query(sql, values), &mut *self.0))
    }
}

#[cfg(feature = "diesel-async")]
mod with_async {
    use super::{DatabaseError, Sealed, Transaction, Tx, Value, query, require_transaction, single_value};
    use diesel_async::{AsyncPgConnection, RunQueryDsl, TransactionManager};
    use std::ops::{Deref, DerefMut};

    /// The open transaction of an asynchronous connection; see [`Tx`].
    pub struct AsyncTx<'c>(&'c mut AsyncPgConnection);

    impl Tx<'_, AsyncPgConnection> {
        /// Wraps an asynchronous connection inside `connection.transaction(..)`.
        ///
        /// # Errors
        /// Fails if no transaction is open, because the event would then commit separately from your data.
        pub fn of_async(connection: &mut AsyncPgConnection) -> Result<AsyncTx<'_>, DatabaseError> {
            type Manager = <AsyncPgConnection as diesel_async::AsyncConnection>::TransactionManager;
            require_transaction(Manager::transaction_manager_status_mut(connection))?;
            Ok(AsyncTx(connection))
        }
    }

    /// Gives access to the connection for your own statements.
    impl Deref for AsyncTx<'_> {
        type Target = AsyncPgConnection;

        fn deref(&self) -> &AsyncPgConnection {
            self.0
        }
    }

    impl DerefMut for AsyncTx<'_> {
        fn deref_mut(&mut self) -> &mut AsyncPgConnection {
            self.0
        }
    }

    impl Sealed for AsyncTx<'_> {}
    impl Sealed for &mut AsyncTx<'_> {}

    impl Transaction for AsyncTx<'_> {
        async fn ask(mut self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
            Transaction::ask(&mut self, sql, values).await
        }
    }

    impl Transaction for &mut AsyncTx<'_> {
        async fn ask(self, sql: &str, values: &[Value<'_>]) -> Result<Option<String>, DatabaseError> {
            single_value(RunQueryDsl::load(query(sql, values), &mut *self.0).await)
        }
    }
}

#[cfg(feature = "diesel-async")]
pub use with_async::AsyncTx;
