//! Schedules: stored rules by which the relay publishes an event at regular times. The SQL routines validate them, and only
//! the relay reads their cron expressions.

use crate::{DatabaseError, Outbox, Transaction};

/// An event that the relay publishes whenever a cron expression matches.
///
/// The event has the aggregate type `schedule`, and the headers `schedule` and `due_at`.
/// ```
/// let nightly = postbox::Schedule::new("report", "0 3 * * *", "report.due").zone("Europe/Berlin");
/// assert_eq!(nightly.payload, "{}");
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Schedule {
    /// Up to 200 letters, digits and the characters `-`, `_`, `.` and `:`.
    pub name: String,
    /// Five fields: minute, hour, day, month and weekday.
    pub cron: String,
    /// The type of the events.
    pub event_type: String,
    /// The events' payload, as JSON text.
    pub payload: String,
    /// The time zone in which `cron` is read, such as `Europe/Berlin`.
    pub zone: String,
}

impl Schedule {
    /// Creates a schedule in UTC, with the payload `{}`.
    pub fn new(name: impl Into<String>, cron: impl Into<String>, event_type: impl Into<String>) -> Schedule {
        let name = name.into();
        Schedule { name, cron: cron.into(), event_type: event_type.into(), payload: "{}".into(), zone: "UTC".into() }
    }

    /// Sets the time zone.
    pub fn zone(self, zone: impl Into<String>) -> Schedule {
        Schedule { zone: zone.into(), ..self }
    }

    /// Sets the payload, which must be JSON.
    pub fn json_text(self, payload: impl Into<String>) -> Schedule {
        Schedule { payload: payload.into(), ..self }
    }

    /// The arguments of the SQL routine `store_schedule`. Only for the sibling crates.
    #[doc(hidden)]
    pub fn arguments(&self) -> [&str; 5] {
        [&self.name, &self.cron, &self.event_type, &self.payload, &self.zone]
    }
}

impl Outbox {
    /// Adds the schedule, or replaces the one with its name, in the caller's transaction. Storing the same schedule again
    /// changes nothing.
    ///
    /// # Errors
    /// Returns the database error if the statement fails. SQLSTATE PB012 means that the schedule is invalid.
    pub async fn store_schedule(&self, tx: impl Transaction, schedule: &Schedule) -> Result<(), DatabaseError> {
        let sql = format!("SELECT {}.store_schedule($1, $2, $3, $4::text::json, $5)::text", self.schema);

        let stored = tx.ask(&sql, &schedule.arguments().map(Into::into)).await;
        stored.map(drop).map_err(|e| e.context(format_args!("cannot store a schedule in {}", self.schema), "outbox"))
    }

    /// Removes the schedule with this name, if there is one, in the caller's transaction.
    ///
    /// # Errors
    /// Returns the database error if the statement fails.
    pub async fn remove_schedule(&self, tx: impl Transaction, name: &str) -> Result<(), DatabaseError> {
        let sql = format!("SELECT {}.remove_schedule($1)::text", self.schema);

        let removed = tx.ask(&sql, &[name.into()]).await;
        removed.map(drop).map_err(|e| e.context(format_args!("cannot remove a schedule in {}", self.schema), "outbox"))
    }
}
