//! Keeps an outage from filling the log. An error is logged once with its hint, and then once a minute without it.

use crate::source::split_hint;
use std::time::Duration;
use tokio::time::Instant;

/// Often enough that the newest lines of a log show the outage.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// The error that was logged last, and when.
#[derive(Default)]
pub struct OutageLog(Option<(String, Instant)>);

impl OutageLog {
    /// The text to log for a failed attempt, if any.
    pub fn text_for(&mut self, error: &impl ToString) -> Option<String> {
        let error = error.to_string();
        let text = match &self.0 {
            Some((last, at)) if *last == error && at.elapsed() < REMINDER_INTERVAL => return None,
            Some((last, _)) if *last == error => split_hint(&error).0.to_owned(),
            _ => error.clone(),
        };

        self.0 = Some((error, Instant::now()));
        Some(text)
    }

    /// After a success, the same error is a new outage.
    pub fn recovered(&mut self) {
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hint_appears_once_per_outage() {
        let error = "this is a copy; hint: reset it";
        let mut log = OutageLog::default();

        assert_eq!(log.text_for(&error).as_deref(), Some(error));
        assert_eq!(log.text_for(&error), None);

        tokio::time::advance(REMINDER_INTERVAL).await;
        assert_eq!(log.text_for(&error).as_deref(), Some("this is a copy"));
        assert_eq!(log.text_for(&error), None);
        assert_eq!(log.text_for(&"timed out").as_deref(), Some("timed out"));

        log.recovered();
        assert_eq!(log.text_for(&"timed out").as_deref(), Some("timed out"));
    }
}
