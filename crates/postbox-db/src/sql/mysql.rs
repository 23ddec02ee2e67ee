//! Runs statements on MySQL and MariaDB with the text protocol.

use super::failure::Failure;
use super::purpose::Purpose;
use super::row::{Row, Rows};
use super::zone::Zone;
use crate::dialect::Dialect;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, ServerError};
use postbox_engine::SourceError;
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

/// The session's settings. READ COMMITTED takes no gap locks, so the relay never blocks a writer.
/// `NO_BACKSLASH_ESCAPES` is what `Dialect::literal` relies on. `sql_select_limit` is the maximum, which means no
/// limit. `wait_timeout` closes the connection of a stalled process, which releases its locks.
///
/// Only MariaDB runs `/*M! .. */`. With its default threshold, it would turn a long list of keys into a join that scans
/// the table. Only MySQL runs `/*!80000 .. */`. Its timeout is in milliseconds, and with its default expiry it would
/// cache a table's `AUTO_INCREMENT` for a day.
///
/// MariaDB's own statistics say that a drained table is empty until the next `ANALYZE`, while InnoDB's follow its size.
pub(super) fn settings(purpose: Purpose) -> String {
    let seconds = purpose.statement_timeout().as_secs();
    format!(
        "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED;
         SET NAMES utf8mb4,
           autocommit = 1,
           sql_mode = 'STRICT_ALL_TABLES,NO_BACKSLASH_ESCAPES',
           sql_safe_updates = 0,
           sql_select_limit = 18446744073709551615,
           wait_timeout = 30,
           innodb_lock_wait_timeout = 10,
           lock_wait_timeout = 10
           /*M! , in_predicate_conversion_threshold = 0, use_stat_tables = 'NEVER', max_statement_time = {seconds} */
           /*!80000 , max_execution_time = {seconds}000, information_schema_stats_expiry = 0 */"
    )
}

pub(super) fn set_time_zone_sql(zone: &Zone<'_>) -> String {
    // MySQL knows zones by name only if their tables were loaded.
    let zone = Dialect::MySql.literal(match zone {
        Zone::Offset(offset) => offset,
        Zone::Name(name) if name.eq_ignore_ascii_case("utc") => "+00:00",
        Zone::Name(name) => name,
    });
    format!("SET time_zone = {zone}")
}

/// Sends `sql` in one round trip, and adds the rows of all its statements to `rows`.
pub(super) async fn run(connection: &mut Conn, action: &str, sql: &str, rows: &mut Rows) -> Result<(), Failure> {
    let receive = async {
        let mut results = connection.query_iter(sql).await?;
        while !results.is_empty() {
            while let Some(row) = results.next().await? {
                rows.push(Row::MySql(row));
            }
        }
        results.drop_result().await?; // reports the error of a last statement without rows

        if rows.is_strict && connection.get_warnings() > 0 { fail_on_lost_value(connection).await } else { Ok(()) }
    };

    receive.await.map_err(|error| Failure {
        is_rejection: matches!(error, Error::Server(_)),
        error: crate::mysql::failed(action, error),
    })
}

/// Turns a warning into a data error if it says that a function has failed, and has returned NULL or a part of its result.
/// Other warnings are logged once each, without their text, which can quote a value.
async fn fail_on_lost_value(connection: &mut Conn) -> Result<(), Error> {
    static LOGGED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

    for (level, code, _) in connection.query::<(String, u16, Vec<u8>), _>("SHOW WARNINGS").await? {
        // Compression, a cut or oversized result, an invalid string, division by zero, a function's argument, base64, a
        // character set, and MariaDB's JSON functions.
        if level != "Note" && matches!(code, 1259 | 1260 | 1300 | 1301 | 1365 | 1411 | 1958 | 1977 | 4035..=4044) {
            // SQLSTATE 22000 is a data exception, which `data_error_code` recognizes.
            return Err(Error::Server(ServerError {
                code,
                message: "an expression has failed".into(),
                state: "22000".into(),
            }));
        }

        if LOGGED.lock().unwrap_or_else(PoisonError::into_inner).insert(code) {
            tracing::warn!(
                code,
                "the database warns about a configured expression; hint: run it, followed by SHOW WARNINGS"
            );
        }
    }
    Ok(())
}

/// The error's number as text, if a value in one row has made the statement fail.
pub(super) fn data_error_code(error: &SourceError) -> Option<String> {
    let Error::Server(server) = error.source.as_ref()?.downcast_ref::<Error>()? else { return None };
    // Data exceptions, a subquery with several rows, a signal in a function, and failed character set conversions.
    let is_data_error = ["22", "21", "45"].iter().any(|class| server.state.starts_with(class))
        || matches!(server.code, 1300 | 1366 | 1977 | 3854);
    is_data_error.then(|| format!("error {}", server.code))
}

/// MariaDB's number is 1969, and MySQL's 3024.
pub(super) fn is_statement_timeout(error: &SourceError) -> bool {
    let driver = error.source.as_ref().and_then(|source| source.downcast_ref::<Error>());
    matches!(driver, Some(Error::Server(ServerError { code: 1969 | 3024, .. })))
}
