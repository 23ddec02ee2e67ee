//! Summarizes a soak run: peak values before, during and after the outage, sparklines, and the recovery time.

use std::fmt::Write;

/// The measurements at one point in a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// Seconds since the start of the run.
    pub(super) at_s: f64,
    pub(super) rss_mb: f64,
    /// Events written but not yet delivered.
    pub(super) waiting: u64,
    /// The age of the oldest unpublished event.
    pub(super) age_s: f64,
    pub(super) arrived: u64,
    /// Cumulative WAL bytes and statements of the writers and the relay.
    pub(super) spent: [i64; 2],
}

/// The steady-state periods before the outage and after recovery. The first sixth of each is dropped as warm-up.
pub(super) fn parts(out: [f64; 2], recovery: Option<Recovery>, end: f64) -> impl Iterator<Item = [f64; 2]> {
    let parts = [Some([0.0, out[0]]), recovery.map(|recovery| [out[1] + recovery.seconds, end])];
    parts.into_iter().flatten().map(|[from, to]| [from + (to - from) / 6.0, to]).filter(|[from, to]| from < to)
}

/// WAL bytes and statements per delivered event between two times.
pub(super) fn per_event(samples: &[Sample], from: f64, to: f64) -> Option<[f64; 2]> {
    let mut part = samples.iter().filter(|s| (from..to).contains(&s.at_s));
    let (first, last) = (part.next()?, part.next_back()?);
    let events = last.arrived.checked_sub(first.arrived).filter(|events| *events > 0)? as f64;
    Some([0, 1].map(|n| ((last.spent[n] - first.spent[n]) as f64 / events * 1_000.0).round() / 1_000.0))
}

/// The width of a sparkline in characters.
const WIDTH: usize = 72;

type Figure = (&'static str, fn(&Sample) -> f64);

const FIGURES: [Figure; 3] =
    [("memory, MB", |s| s.rss_mb), ("events waiting", |s| s.waiting as f64), ("oldest, s", |s| s.age_s)];

/// Renders the table and sparklines. `out` is the start and end of the outage.
pub(super) fn show(samples: &[Sample], out: [f64; 2]) -> String {
    let mut text = format!("{:<16}{:>14}{:>14}{:>14}\n", "peak", "before", "outage", "after");
    for (name, figure) in FIGURES {
        let _ = write!(text, "{name:<16}");
        for (from, to) in [(0.0, out[0]), (out[0], out[1]), (out[1], f64::INFINITY)] {
            let part = samples.iter().filter(|s| (from..to).contains(&s.at_s));
            let _ = write!(text, "{:>14.1}", part.map(figure).fold(0.0, f64::max));
        }
        text.push('\n');
    }
    let end = samples.last().map_or(0.0, |s| s.at_s);
    let broker: String = (0..WIDTH)
        .map(|column| end * column as f64 / WIDTH as f64)
        .map(|at| if (out[0]..out[1]).contains(&at) { ' ' } else { '━' })
        .collect();
    let _ = writeln!(text, "\n{:<16}{broker}  {end:.0} s", "broker");
    for (name, figure) in FIGURES {
        let values: Vec<f64> = samples.iter().map(figure).collect();
        let _ = writeln!(text, "{name:<16}{}", line(&values));
    }
    text
}

/// Renders a sparkline. Each bar is the maximum of its interval, scaled to the overall maximum.
fn line(values: &[f64]) -> String {
    const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let greatest = |values: &[f64]| values.iter().copied().fold(0.0, f64::max);
    let all = greatest(values).max(f64::MIN_POSITIVE);
    let stretch = |column: usize| {
        let from = column * values.len() / WIDTH;
        &values[from..((column + 1) * values.len() / WIDTH).max(from + 1).min(values.len())]
    };
    (0..WIDTH).map(|column| BARS[(greatest(stretch(column)) / all * 8.0).ceil() as usize]).collect()
}

/// Recovery lasts from the broker's restart until the backlog is at most one second of writes. The broker accepts
/// events before it reports ready, so the rate is measured from the backlog's peak.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Recovery {
    pub(super) seconds: f64,
    /// The delivery rate since the backlog's peak.
    pub(super) events_per_s: f64,
}

pub(super) fn recovery(samples: &[Sample], [gone, back]: [f64; 2], rate: u64) -> Option<Recovery> {
    let caught_up = samples.iter().find(|s| s.at_s >= back && s.waiting <= rate)?;
    let most = samples.iter().filter(|s| (gone..=caught_up.at_s).contains(&s.at_s)).max_by_key(|s| s.waiting)?;
    let (seconds, draining) = (caught_up.at_s - most.at_s.min(back), caught_up.at_s - most.at_s);
    let published = (most.waiting - caught_up.waiting) as f64 + rate as f64 * draining;
    let events_per_s = if draining > 0.0 { (published / draining).round() } else { 0.0 };
    Some(Recovery { seconds: (seconds * 10.0).round() / 10.0, events_per_s })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ten-minute run with an outage from minute four to minute six.
    fn samples() -> Vec<Sample> {
        let waiting = |s: u64| match s {
            240..370 => 100 * (s - 239),
            370..400 => 13_000 - 400 * (s - 369),
            _ => 5,
        };
        let spent = |s: u64| [s as i64 * 40_000, s as i64 * 50];
        let sample = |s| Sample {
            at_s: s as f64,
            rss_mb: 40.0,
            waiting: waiting(s),
            age_s: 0.1,
            arrived: s * 100,
            spent: spent(s),
        };
        (0..600).map(sample).collect()
    }

    #[test]
    fn the_time_to_catch_up_counts_from_the_brokers_return() {
        // The backlog peaks at 13,000 nine seconds after the restart, and falls to 1,000 in another 30 seconds.
        let recovered = Recovery { seconds: 39.0, events_per_s: 1_400.0 };
        assert_eq!(recovery(&samples(), [240.0, 360.0], 1_000), Some(recovered));
        assert_eq!(recovery(&samples()[..390], [240.0, 360.0], 1_000), None, "never");
        let mut backlog = samples();
        backlog[0].waiting = 1_000_000;
        assert_eq!(
            recovery(&backlog, [240.0, 360.0], 1_000),
            Some(recovered),
            "the initial backlog must not count as the peak"
        );
    }

    #[test]
    fn what_an_event_costs_is_told_of_each_part() {
        assert_eq!(per_event(&samples(), 40.0, 240.0), Some([400.0, 0.5]));
        assert_eq!(per_event(&samples(), 600.0, 700.0), None);
    }

    #[test]
    fn a_picture_shows_when_it_was_worst() {
        let shown = show(&samples(), [240.0, 360.0]);
        let row = |name| shown.lines().rfind(|l| l.starts_with(name)).unwrap().chars().skip(16).collect::<Vec<_>>();
        let (broker, waiting) = (row("broker"), row("events waiting"));
        assert_eq!((broker[10], broker[36], broker[60]), ('━', ' ', '━'));
        assert_eq!((waiting[10], waiting[44], waiting[60]), ('▁', '█', '▁'));
        assert!(shown.contains("13000.0"), "{shown}");
    }
}
