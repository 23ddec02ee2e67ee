//! The due times of a cron expression in a time zone. All times are microseconds since the Unix epoch.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

const CRON_HINT: &str = "hint: give the minute, hour, day, month and weekday, as in \"0 3 * * *\"";

pub(super) struct Times {
    cron: Cron,
    zone: TimeZone,
}

/// What a relay does with a schedule.
#[derive(Debug, PartialEq)]
pub(super) struct Advance {
    /// The time whose event it publishes.
    pub(super) due: Option<i64>,
    pub(super) next: i64,
}

impl Times {
    pub(super) fn parse(cron: &str, zone: &str) -> Result<Times, String> {
        // With this rule, a change of summer time neither skips nor doubles a job at a list of hours either.
        let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard);
        let parser = parser.seconds(Seconds::Disallowed).year(Year::Disallowed).sloppy_ranges(true).build();
        let parsed = parser.parse(cron);
        let cron = parsed.map_err(|error| format!("the cron expression {cron:?} is invalid: {error}; {CRON_HINT}"))?;

        // The system's list of zones may be older or shorter than the bundled one.
        let found = TimeZone::get(zone).or_else(|_| TimeZoneDatabase::bundled().get(zone));
        let found = found.ok().filter(|found| !found.is_unknown());
        let unknown = || format!("the time zone {zone:?} is unknown; hint: use a name such as Europe/Berlin, or UTC");
        Ok(Times { cron, zone: found.ok_or_else(unknown)? })
    }

    /// The first due time after `time`.
    pub(super) fn after(&self, time: i64) -> Result<i64, String> {
        let next = self.cron.find_next_occurrence(&self.zoned(time)?, false);
        let next = next.map_err(|_| format!("the cron expression matches no date; {CRON_HINT}"))?;

        Ok(next.timestamp().as_microsecond())
    }

    /// `since` is when the schedule got this expression and zone. A `stored` time before that is from earlier ones, and is
    /// still owed. Of several missed times, only the latest is due.
    pub(super) fn advance(&self, since: i64, stored: Option<i64>, now: i64) -> Result<Advance, String> {
        let first = stored.map_or_else(|| self.after(since), Ok)?;
        if first > now {
            return Ok(Advance { due: None, next: first });
        }

        let latest = self.cron.find_previous_occurrence(&self.zoned(now)?, true).ok();
        let latest = latest.map(|time| time.timestamp().as_microsecond()).filter(|time| *time > since.max(first));
        Ok(Advance { due: Some(latest.unwrap_or(first)), next: self.after(now)? })
    }

    /// Drops the fraction of a second, which a due time never has.
    fn zoned(&self, time: i64) -> Result<ZonedDateTime, String> {
        let time = Timestamp::from_second(time.div_euclid(1_000_000)).map_err(|error| error.to_string())?;
        Ok(time.to_zoned_datetime(self.zone.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(time: &str) -> i64 {
        time.parse::<Timestamp>().unwrap().as_microsecond()
    }

    /// The due times of a relay that looks every ten minutes for three days.
    fn published(cron: &str, from: &str) -> Vec<i64> {
        let times = Times::parse(cron, "Europe/Berlin").unwrap();
        let since = at(from);
        let mut stored = None;
        let mut published = Vec::new();

        for step in 0..3 * 24 * 6 {
            let Advance { due, next } = times.advance(since, stored, since + step * 600_000_001).unwrap();
            published.extend(due);
            stored = Some(next);
        }
        published
    }

    #[test]
    fn summer_time_neither_skips_nor_doubles_a_daily_job() {
        let spring = ["2027-03-27T02:30+01", "2027-03-28T03:00+02", "2027-03-29T02:30+02"];
        assert_eq!(published("30 2 * * *", "2027-03-27T00:00+01"), spring.map(at));

        let autumn = ["2027-10-30T02:30+02", "2027-10-31T02:30+02", "2027-11-01T02:30+01"];
        assert_eq!(published("30 2 * * *", "2027-10-30T00:00+02"), autumn.map(at));

        for from in ["2027-03-27T00:00+01", "2027-10-30T00:00+02"] {
            assert_eq!(published("30 2,14 * * *", from).len(), 6);
        }
    }

    #[test]
    fn only_the_latest_missed_time_is_due() {
        let times = Times::parse("0 3 * * *", "UTC").unwrap();
        let since = at("2027-01-01T12:00Z");
        let advance = |now| times.advance(since, None, at(now)).unwrap();

        assert_eq!(advance("2027-01-01T12:01Z"), Advance { due: None, next: at("2027-01-02T03:00Z") });
        assert_eq!(advance("2027-01-09T04:00Z").due, Some(at("2027-01-09T03:00Z")));
        assert_eq!(advance("2027-01-09T04:00Z").next, at("2027-01-10T03:00Z"));
    }

    #[test]
    fn a_changed_expression_owes_only_the_time_that_was_due() {
        let times = Times::parse("0 4 * * *", "UTC").unwrap();
        let owed = at("2027-01-01T03:00Z");

        let advance = times.advance(at("2027-01-01T12:00Z"), Some(owed), at("2027-01-01T12:01Z"));
        assert_eq!(advance, Ok(Advance { due: Some(owed), next: at("2027-01-02T04:00Z") }));
    }

    #[test]
    fn an_error_names_its_cause() {
        let error = |cron, zone| Times::parse(cron, zone).and_then(|times| times.after(0)).unwrap_err();

        assert!(error("0 25 * * *", "UTC").contains("\"0 25 * * *\" is invalid"));
        assert!(error("0 0 3 * * *", "UTC").contains("is invalid"));
        assert!(error("0 3 30 2 *", "UTC").contains("matches no date"));
        assert!(error("@daily", "Europe/Berln").contains("\"Europe/Berln\" is unknown"));
    }
}
