//! A stored schedule, as operators see it.

use postbox::Schedule;

#[derive(Clone, Debug)]
pub struct ScheduleStatus {
    pub schedule: Schedule,
    /// When its next event is due, in RFC 3339 format. That time has passed if no relay has published the event yet.
    pub next_at: Option<String>,
    /// Why it has no next time.
    pub error: Option<String>,
}

pub enum ScheduleChange<'a> {
    Store(&'a Schedule),
    /// By its name.
    Remove(&'a str),
}
