//! What a running relay says about itself: one live line on a terminal, a log line now and then otherwise.

use crate::config::show_duration;
use crate::console::{Console, is_terminal};
use crate::monitor::Monitor;
use postbox_engine::{Closed, Snapshot, StreamCounters};
use postbox_sources::admin::StreamStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the live line is drawn: eyes see no more.
const DRAW_EVERY: Duration = Duration::from_millis(500);
/// How often a stream's line is drawn before the next one's turn.
const TURN: usize = 4;
/// How often the log tells the counters, when they have moved.
const LOG_EVERY: Duration = Duration::from_secs(30);
/// The width that every terminal has; a longer line would not be cleared whole.
const WIDTH: usize = 79;

/// One stream, watched.
struct Watched {
    name: Arc<str>,
    counters: Arc<StreamCounters>,
    before: Snapshot,
    at: Instant,
}

/// Tells until the future is dropped.
pub(crate) async fn report(console: Console, streams: Vec<(Arc<str>, Arc<StreamCounters>)>, monitors: Arc<[Monitor]>) {
    let now = Instant::now();
    let watch = |(name, counters): (Arc<str>, Arc<StreamCounters>)| {
        let before = counters.snapshot();
        Watched { name, counters, before, at: now }
    };
    let mut streams: Vec<Watched> = streams.into_iter().map(watch).collect();
    if !is_terminal() {
        return log_now_and_then(&mut streams, &monitors).await;
    }
    for drawn in 0.. {
        tokio::time::sleep(DRAW_EVERY).await;
        let line = |watched: &mut Watched| {
            let (now, rate) = watched.step();
            live_line(&watched.name, &now, rate, told(&monitors, &watched.name).as_ref(), watched.stands())
        };
        let lines: Vec<String> = streams.iter_mut().map(line).collect();
        // Streams take turns: cut, a line would not say what matters of the last ones.
        console.draw(&clip(&lines[drawn / TURN % lines.len()]));
    }
}

async fn log_now_and_then(streams: &mut [Watched], monitors: &[Monitor]) {
    loop {
        tokio::time::sleep(LOG_EVERY).await;
        for watched in &mut *streams {
            log(watched, told(monitors, &watched.name).as_ref());
        }
    }
}

/// Without an answer of its database the relay's own log line says why, and the counters go on.
fn told(monitors: &[Monitor], stream: &str) -> Option<StreamStatus> {
    monitors.iter().find(|watch| watch.served.iter().any(|served| *served.stream == *stream))?.told(stream)
}

impl Watched {
    /// Where it does not work at all, and no lease would help.
    fn stands(&self) -> &'static str {
        match (self.counters.refused(), self.counters.closed()) {
            (true, _) => " REFUSED",
            (false, Some(Closed::Halted)) => " HALTED",
            _ => "",
        }
    }

    /// The counters now, and events published per second since the last look.
    fn step(&mut self) -> (Snapshot, f64) {
        let (now, elapsed) = (self.counters.snapshot(), self.at.elapsed().as_secs_f64());
        let rate = (now.published - self.before.published) as f64 / elapsed.max(0.001);
        self.before = now.clone();
        self.at = Instant::now();
        (now, rate)
    }
}

/// Nothing, where nothing has moved.
fn log(watched: &mut Watched, status: Option<&StreamStatus>) {
    let before = watched.before.clone();
    let (now, rate) = watched.step();
    if now == before {
        return;
    }
    let Snapshot { published, retried, dead, in_hand, leading, paused, .. } = now;
    let (rate, lag, held) = (rate.round(), status.map(lag), status.map(held));
    tracing::info!(stream = %watched.name, published, rate, lag, held, in_hand, retried, dead, leading, paused, "progress");
}

/// The age of the oldest event that is not published.
fn lag(status: &StreamStatus) -> String {
    let lag = status.oldest_unpublished.unwrap_or_default().as_millis() as u64;
    show_duration(Duration::from_millis(if lag < 1_000 { lag } else { lag - lag % 1_000 }))
}

fn held(status: &StreamStatus) -> u64 {
    status.retry + status.waiting + status.delayed
}

fn live_line(name: &str, now: &Snapshot, rate: f64, status: Option<&StreamStatus>, stands: &str) -> String {
    // Without a lease and without an answer of the database it is the database that is out.
    let out = now.paused || !now.leading && status.is_none() && now.last_error.is_some();
    let state = match (now.leading, out) {
        _ if !stands.is_empty() => stands,
        (_, true) => " PAUSED",
        (false, false) => " standing by",
        (true, false) => "",
    };
    // What matters most first: the end may be cut off.
    let mut line = format!("{name}{state}: {rate:.0}/s");
    if let Some(status) = status {
        line.push_str(&format!(", lag {}, held {}, dead {}", lag(status), held(status), status.dead));
    }
    line.push_str(&format!(", {} published, in hand {}", now.published, now.in_hand));
    if let (true, Some(error)) = (out || !stands.is_empty(), &now.last_error) {
        line.push_str(&format!(": {}", crate::escape::line(error)));
    }
    line
}

fn clip(line: &str) -> String {
    match line.char_indices().nth(WIDTH) {
        Some((end, _)) => line[..end].to_owned(),
        None => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    #[tokio::test(start_paused = true)]
    async fn the_log_tells_counters_that_have_moved_every_half_minute() {
        let said = tempfile::NamedTempFile::new().unwrap();
        let writer = Arc::new(said.reopen().unwrap());
        let subscriber = tracing_subscriber::fmt().with_writer(writer).with_ansi(false).finish();
        let _default = tracing::subscriber::set_default(subscriber);
        let before = Snapshot { dead: 1, ..Snapshot::default() }; // other than what the counters say now
        let mut streams = [Watched { name: "main".into(), counters: Arc::default(), before, at: Instant::now() }];
        let mut telling = pin!(log_now_and_then(&mut streams, &[]));
        for (after, lines) in [(29, 0), (2, 1), (60, 1)] {
            assert!(tokio::time::timeout(Duration::from_secs(after), &mut telling).await.is_err());
            let said = std::fs::read_to_string(said.path()).unwrap();
            assert_eq!(said.matches("progress stream=main published=0").count(), lines, "{said}");
        }
    }

    #[test]
    fn the_live_line_says_what_matters_and_fits() {
        let mut now = Snapshot { published: 1234, in_hand: 7, leading: true, ..Snapshot::default() };
        let lag = Some(Duration::from_millis(63_250));
        let status = StreamStatus { oldest_unpublished: lag, retry: 1, waiting: 2, dead: 4, ..Default::default() };
        let line = live_line("main", &now, 99.6, Some(&status), "");
        assert_eq!(line, "main: 100/s, lag 63s, held 3, dead 4, 1234 published, in hand 7");
        (now.paused, now.last_error) = (true, Some("the broker is unreachable, and this is a long text".into()));
        let line = clip(&live_line("main", &now, 0.0, Some(&status), ""));
        assert!(
            line.starts_with("main PAUSED: 0/s, lag 63s, held 3, dead 4") && line.chars().count() == WIDTH,
            "{line}"
        );
        (now.paused, now.leading) = (false, false);
        assert!(live_line("main", &now, 0.0, None, "").starts_with("main PAUSED: "), "the database is out");
        assert!(live_line("main", &now, 0.0, Some(&status), "").starts_with("main standing by: "));
        assert!(live_line("main", &now, 0.0, Some(&status), " REFUSED").starts_with("main REFUSED: "));
    }
}
