//! Lists, checks and changes the schedules. The relay publishes their events in the sources.

use super::error::Error;
use super::sources::{Partial, Service};
use crate::config::Database;
use postbox::Schedule;
use postbox_db::internal::admin::schedules::{ScheduleChange, ScheduleStatus};
use postbox_sources::admin::Finding;
use serde_json::{Value, json};

pub(crate) struct StoredSchedule<'a> {
    pub(crate) database: Database<'a>,
    pub(crate) status: ScheduleStatus,
}

impl StoredSchedule<'_> {
    /// The form that the commands and the API share. It has no payload, which the dashboard may have to hide.
    pub(crate) fn to_json(&self) -> Value {
        let ScheduleStatus { schedule, next_at, error } = &self.status;
        json!({
            "source": self.database.name,
            "schedule": schedule.name,
            "cron": schedule.cron,
            "zone": schedule.zone,
            "event_type": schedule.event_type,
            "next_at": next_at,
            "error": error,
        })
    }

    /// Why it publishes nothing.
    pub(crate) fn problem(&self) -> Option<String> {
        let name = &self.status.schedule.name;
        self.status.error.as_ref().map(|error| format!("schedule {name} publishes nothing, because {error}"))
    }
}

impl Service {
    pub(crate) async fn schedules(&self) -> Partial<Vec<StoredSchedule<'_>>> {
        let mut value = Vec::new();
        let mut errors = Vec::new();

        for database in self.settings.databases() {
            match self.schedules_in(database).await {
                Ok(schedules) => value.extend(schedules),
                Err(error) => errors.push(error.in_database(database)),
            }
        }
        Partial { value, errors }
    }

    async fn schedules_in<'a>(&self, database: Database<'a>) -> Result<Vec<StoredSchedule<'a>>, Error> {
        let listed = self.admin(database)?.schedules().await?;
        Ok(listed.into_iter().map(|status| StoredSchedule { database, status }).collect())
    }

    /// Returns the schedule as it is stored then, unless somebody has removed it at once.
    pub(crate) async fn store_schedule(&self, schedule: &Schedule) -> Result<Vec<StoredSchedule<'_>>, Error> {
        let database = self.database_for_schedule()?;
        self.admin(database)?.change_schedule(ScheduleChange::Store(schedule)).await?;

        let mut stored = self.schedules_in(database).await?;
        stored.retain(|stored| stored.status.schedule.name == schedule.name);
        Ok(stored)
    }

    /// Refuses an unknown name, which may be mistyped.
    pub(crate) async fn remove_schedule(&self, name: &str) -> Result<(), Error> {
        let database = self.database_for_schedule()?;
        if self.schedules_in(database).await?.iter().all(|stored| stored.status.schedule.name != name) {
            return Err(Error::refused(format!("there is no schedule {name:?}"), "see `postbox schedules list`"));
        }

        Ok(self.admin(database)?.change_schedule(ScheduleChange::Remove(name)).await?)
    }

    fn database_for_schedule(&self) -> Result<Database<'_>, Error> {
        match self.settings.databases()[..] {
            [database] => Ok(database),
            [] => Err(Error::invalid("the configuration has no outbox", "use the configuration of the relay")),
            _ => Err(Error::invalid("the configuration has several outboxes", "name one with --source NAME")),
        }
    }

    /// A table that cannot be read is only a warning, because most outboxes have no schedule.
    pub(super) async fn check_schedules(&self) -> Vec<Finding> {
        let Partial { value, errors } = self.schedules().await;
        let broken = value.iter().filter_map(StoredSchedule::problem).map(Finding::failed);

        broken.chain(errors.iter().map(|error| Finding::warning(error.with_hint()))).collect()
    }
}
