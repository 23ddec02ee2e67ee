//! A connection to PostgreSQL or MySQL behind one interface, so that the same workload runs on both.

use crate::world::connect;
use anyhow::{Context, Result};
use mysql_async::prelude::Queryable;
use tokio_postgres::SimpleQueryMessage;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Database {
    Postgres,
    /// MariaDB, or MySQL if `TEST_MYSQL` is set.
    Mysql,
}

pub(crate) enum Session {
    Postgres(Box<tokio_postgres::Client>),
    Mysql(mysql_async::Conn),
}

impl Session {
    pub(crate) async fn connect(database: Database, url: &str) -> Result<Session> {
        Ok(match database {
            Database::Postgres => Session::Postgres(Box::new(connect(url).await?)),
            Database::Mysql => {
                Session::Mysql(mysql_async::Conn::from_url(url).await.context("cannot connect to MySQL")?)
            }
        })
    }

    pub(crate) async fn execute(&mut self, sql: &str) -> Result<()> {
        self.numbers(sql).await.map(drop)
    }

    /// Runs a query that returns one number.
    pub(crate) async fn number(&mut self, sql: &str) -> Result<u64> {
        self.numbers(sql).await?.concat().pop().with_context(|| format!("`{sql}` returned no row"))
    }

    /// Runs one statement whose columns, if it has any, are all unsigned integers.
    pub(crate) async fn numbers(&mut self, sql: &str) -> Result<Vec<Vec<u64>>> {
        let failed = || format!("`{sql:.100}` failed");
        let mut rows: Vec<Option<Vec<u64>>> = Vec::new();
        match self {
            Session::Postgres(client) => {
                for message in client.simple_query(sql).await.with_context(failed)? {
                    if let SimpleQueryMessage::Row(row) = message {
                        rows.push((0..row.len()).map(|column| row.get(column)?.parse().ok()).collect());
                    }
                }
            }
            Session::Mysql(connection) => {
                for row in connection.query::<mysql_async::Row, _>(sql).await.with_context(failed)? {
                    rows.push((0..row.len()).map(|column| row.get_opt(column)?.ok()).collect());
                }
            }
        }

        rows.into_iter().collect::<Option<_>>().with_context(|| format!("`{sql:.100}` returned a non-numeric value"))
    }
}

/// Creates a role with all privileges unless it exists, and returns its URL.
/// Benchmarks measure the database's load per role, so each measured process logs in with its own.
pub(crate) async fn log_in_as(database: Database, url: &str, role: &str) -> Result<String> {
    let sql = match database {
        Database::Postgres => {
            format!("DO $$ BEGIN CREATE ROLE {role} LOGIN SUPERUSER; EXCEPTION WHEN duplicate_object THEN END $$")
        }
        Database::Mysql => {
            format!("CREATE USER IF NOT EXISTS {role}@'127.0.0.1'; GRANT ALL ON *.* TO {role}@'127.0.0.1'")
        }
    };
    Session::connect(database, url).await?.execute(&sql).await?;

    let (scheme, _) = url.split_once("://").context("the URL has no scheme")?;
    let (_, address) = url.split_once('@').context("the URL has no user")?;
    Ok(format!("{scheme}://{role}@{address}"))
}
