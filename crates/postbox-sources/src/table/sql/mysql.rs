//! Runs statements on MySQL and MariaDB with the text protocol.

use super::connection::{Failure, Purpose};
use super::row::{Row, Rows};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error};
use postbox_engine::SourceError;

/// READ COMMITTED takes no gap locks, so the relay never blocks a writer. `wait_timeout` closes the connection of a
/// stalled process, which releases its locks. MariaDB would turn a long list of keys into a join that scans the table.
pub(super) fn settings(purpose: Purpose) -> String {
    let seconds = purpose.statement_timeout().as_secs();
    format!(
        "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED;
         SET NAMES utf8mb4, autocommit = 1, sql_mode = 'STRICT_ALL_TABLES,NO_BACKSLASH_ESCAPES', sql_safe_updates = 0,
           sql_select_limit = 18446744073709551615, wait_timeout = 30, innodb_lock_wait_timeout = 10, lock_wait_timeout = 10
           /*M! , in_predicate_conversion_threshold = 0, max_statement_time = {seconds} */
           /*!80000 , max_execution_time = {seconds}000 */"
    )
}

pub(super) async fn run(connection: &mut Conn, action: &str, sql: &str, rows: &mut Rows) -> Result<(), Failure> {
    let receive = async {
        let mut results = connection.query_iter(sql).await?;
        while !results.is_empty() {
            while let Some(row) = results.next().await? {
                rows.push(Row::MySql(row.unwrap()));
            }
        }
        results.drop_result().await // reports the error of a last statement without rows
    };
    receive.await.map_err(|error| Failure {
        is_rejection: matches!(error, Error::Server(_)),
        error: crate::mysql::failed(action, error),
    })
}

pub(super) fn data_error_code(error: &SourceError) -> Option<String> {
    let Error::Server(server) = error.source.as_ref()?.downcast_ref::<Error>()? else { return None };
    // Data exceptions, a subquery with several rows, a signal in a function, and failed character set conversions.
    let is_data_error = ["22", "21", "45"].iter().any(|class| server.state.starts_with(class))
        || matches!(server.code, 1300 | 1366 | 1977 | 3854);
    is_data_error.then(|| format!("error {}", server.code))
}
