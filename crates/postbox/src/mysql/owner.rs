//! The call that refuses a program of another installation, such as staging on production's server. The procedure
//! `check_owner` has the rule. It applies only while the application has not named its schema.

use ::sqlx::mysql::MySqlDatabaseError;

/// The schema has no outbox, or one that is older than the procedure.
const NO_PROCEDURE: u16 = 1305;
/// The user may not call the procedure, or its definer was dropped (two errors).
const CANNOT_RUN: [u16; 3] = [1370, 1449, 1045];

const HINT: &str = "run postbox setup and GRANT EXECUTE ON PROCEDURE postbox.check_owner to this user, or run postbox repair \
    if its definer was dropped, or set the schema to \"postbox\" to skip this check";

/// `consumer` is an SQL literal, which is `NULL` for a writer.
pub(crate) fn check_sql(consumer: &str) -> String {
    format!("CALL `postbox`.check_owner(database(), {consumer})")
}

/// Whether the error only means that there is nothing to check, which lets the program continue.
pub(crate) fn is_absent(error: &::sqlx::Error) -> bool {
    number(error) == Some(NO_PROCEDURE)
}

/// What to do if the error means that the check could not run.
pub(crate) fn hint(error: &::sqlx::Error) -> Option<&'static str> {
    CANNOT_RUN.contains(&number(error)?).then_some(HINT)
}

fn number(error: &::sqlx::Error) -> Option<u16> {
    error.as_database_error()?.try_downcast_ref::<MySqlDatabaseError>().map(MySqlDatabaseError::number)
}
