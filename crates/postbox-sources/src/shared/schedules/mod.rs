//! The schedules of postbox's own outbox on PostgreSQL and MySQL. This file lists and changes them for operators. `times`
//! reads their cron expressions, and `publisher` writes their events.

mod publisher;
mod times;

pub(crate) use publisher::Publisher;

use postbox::Schedule;
use postbox_db::internal::admin::rfc3339;
use postbox_db::internal::admin::schedules::{ScheduleChange, ScheduleStatus};
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Dialect, Row, join};
use postbox_engine::SourceError;
use times::Times;

/// A condition on a row of `schedule`: its time is at most `now`, or a relay has yet to compute that time.
fn needs_relay_sql(now: &str) -> String {
    format!("(next_at <= {now} OR next_at IS NULL AND error IS NULL)")
}

/// A condition for a tenant's probe: a relay has something to do for a schedule.
pub(crate) fn has_due_sql(dialect: Dialect, schema: &str) -> String {
    format!("EXISTS (SELECT 1 FROM {schema}.schedule WHERE {})", needs_relay_sql(dialect.current_timestamp()))
}

/// `schema` is not quoted.
pub(crate) async fn list(connection: &Connection, schema: &str) -> Result<Vec<ScheduleStatus>, SourceError> {
    let dialect = connection.dialect();
    let list_schedules = format!(
        "SELECT name, cron, zone, event_type, payload, error, {since} AS since_us, {next_at} AS next_us
         FROM {schema}.schedule
         ORDER BY name",
        since = dialect.micros("since"),
        next_at = dialect.micros("next_at"),
        schema = dialect.identifier(schema),
    );

    connection.query("list the schedules", list_schedules).await?.iter().map(status).collect()
}

/// A schedule that no relay has read yet gets the time, or the error, that a relay would give it.
fn status(row: &Row) -> Result<ScheduleStatus, SourceError> {
    let schedule = Schedule::new(row.text("name"), row.text("cron"), row.text("event_type"));
    let schedule = schedule.zone(row.text("zone")).json_text(row.text("payload"));
    let since = row.micros("since_us")?.unwrap_or_default();

    let next = match (row.optional_string("error"), row.micros("next_us")?) {
        (Some(error), _) => Err(error),
        (None, Some(next_at)) => Ok(next_at),
        (None, None) => Times::parse(&schedule.cron, &schedule.zone).and_then(|times| times.after(since)),
    };
    Ok(ScheduleStatus { schedule, next_at: next.clone().ok().map(rfc3339), error: next.err() })
}

/// Unlike the SQL routine, this also refuses a schedule that the relay could not read.
pub(crate) async fn change(
    connection: &Connection,
    schema: &str,
    change: ScheduleChange<'_>,
) -> Result<(), SourceError> {
    let dialect = connection.dialect();

    let routine = match change {
        ScheduleChange::Remove(name) => format!("remove_schedule({})", dialect.literal(name)),
        ScheduleChange::Store(schedule) => {
            let now = connection.now().await?;
            Times::parse(&schedule.cron, &schedule.zone).and_then(|times| times.after(now)).map_err(refused)?;

            format!("store_schedule({})", join(schedule.arguments().map(|text| dialect.literal(text)), ", "))
        }
    };

    let call = if dialect == Dialect::Postgres { "SELECT" } else { "CALL" };
    connection.query("change the schedule", format!("{call} {}.{routine}", dialect.identifier(schema))).await.map(drop)
}
