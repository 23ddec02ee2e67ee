//! Publishes the results of `cargo x bench peers` as a table in docs/benchmarks.md and as a chart.
//!
//! The raw results are kept beside them, so that a test can check that all three agree.

use super::chart::{self, Bar, Panel};
use super::publisher::Peer;
use crate::shell;
use anyhow::{Context, Result};
use serde_json::Value;
use std::fs;

const RESULTS: &str = "docs/peers.json";
const PAGE: &str = "docs/benchmarks.md";
const CHART: &str = "docs/images/peers.svg";
const TABLE_BEGIN: &str = "<!-- `cargo x bench peers --publish` writes these tables. -->\n";
const TABLE_END: &str = "<!-- End of the tables. -->\n";

/// A row of the table.
struct Measurement {
    field: &'static str,
    title: &'static str,
    /// For a measurement in the chart, the direction that is better.
    better: Option<&'static str>,
}

const fn row(field: &'static str, title: &'static str, better: Option<&'static str>) -> Measurement {
    Measurement { field, title, better }
}

const MEASUREMENTS: [Measurement; 16] = [
    row("events_per_s", "Drain, events/s", Some("higher")),
    row("cpu_us_per_event", "CPU per drained event, µs", None),
    row("rss_mb", "Peak memory, MB", Some("lower")),
    row("quiet_6_p50_ms", "Latency p50, ms", Some("lower")),
    row("quiet_6_p99_ms", "Latency p99, ms", None),
    row("busy_6_p50_ms", "Busy machine, p50, ms", Some("lower")),
    row("busy_6_p99_ms", "Busy machine, p99, ms", None),
    row("quiet_48_p50_ms", "48 partitions, p50, ms", None),
    row("quiet_48_p99_ms", "48 partitions, p99, ms", None),
    row("busy_48_p50_ms", "48 partitions, busy, p50, ms", None),
    row("busy_48_p99_ms", "48 partitions, busy, p99, ms", None),
    row("quiet_6_broker_us_per_event", "Broker CPU per event, µs", None),
    row("writers_per_s", "Writers, transactions/s", Some("higher")),
    row("restart_pause_ms", "Pause after a kill, ms", Some("lower")),
    row("standby_pause_ms", "With a standby, ms", None),
    row("duplicates", "Duplicates after a kill", None),
];

/// The columns of the chart and the first table, and those of the second table.
const MAIN: [Peer; 4] = [Peer::Log, Peer::Wal, Peer::Debezium, Peer::Textbook];
const OTHERS: [Peer; 2] = [Peer::Table, Peer::Messages];

pub(super) fn publish(results: &Value) -> Result<()> {
    fs::write(shell::root().join(RESULTS), format!("{results:#}\n"))?;
    for (path, text) in render(results)? {
        fs::write(shell::root().join(path), text).with_context(|| format!("cannot write {path}"))?;
    }
    Ok(())
}

/// The paths and the new contents of the page and the chart.
fn render(results: &Value) -> Result<[(&'static str, String); 2]> {
    let page = fs::read_to_string(shell::root().join(PAGE))?;
    let missing = || format!("{PAGE} has lost the comments around its tables of peers");
    let (before, rest) = page.split_once(TABLE_BEGIN).with_context(missing)?;
    let (_, after) = rest.split_once(TABLE_END).with_context(missing)?;
    let page =
        format!("{before}{TABLE_BEGIN}\n{}\n{}\n{TABLE_END}{after}", table(results, &MAIN), table(results, &OTHERS));
    Ok([(PAGE, page), (CHART, chart::svg(&panels(results)))])
}

/// Omits the rows that none of the peers has.
fn table(results: &Value, peers: &[Peer]) -> String {
    let row = |title: &str, cell: &dyn Fn(Peer) -> String| {
        format!("| {title} | {} |\n", Vec::from_iter(peers.iter().copied().map(cell)).join(" | "))
    };
    let mut text = row("", &|peer| peer.title().into()) + &"|---".repeat(peers.len() + 1) + "|\n";
    for Measurement { field, title, .. } in MEASUREMENTS {
        if peers.iter().any(|peer| results[peer.key()][field].is_number()) {
            text += &row(title, &|peer| cell(&results[peer.key()], field));
        }
    }
    text
}

/// The median, and the range of the rounds if they differ.
fn cell(peer: &Value, field: &str) -> String {
    let Some(median) = peer[field].as_f64() else { return "–".into() };
    let samples = || peer["samples"][field].as_array().into_iter().flatten().filter_map(Value::as_f64);
    let [low, high] = [f64::min, f64::max].map(|pick| number(samples().fold(median, pick)));
    if low == high { number(median) } else { format!("{} ({low}–{high})", number(median)) }
}

fn panels(results: &Value) -> Vec<Panel> {
    let panel = |Measurement { field, title, better }: &Measurement| {
        let bar = |peer: Peer| {
            let value = results[peer.key()][field].as_f64()?;
            Some(Bar { name: peer.title(), value, label: number(value), is_highlighted: peer.is_postbox() })
        };
        let title = format!("{title} ({} is better)", (*better)?);
        Some(Panel { title, bars: MAIN.into_iter().filter_map(bar).collect() })
    };
    MEASUREMENTS.iter().filter_map(panel).collect()
}

/// Three significant digits at most, with a thousands separator. The measurements are no more exact than that.
fn number(value: f64) -> String {
    if value < 10.0 {
        return format!("{}", (value * 10.0).round() / 10.0);
    }
    let unit = 10f64.powi((value.log10() as i32 - 2).max(0));
    match ((value / unit).round() * unit) as u64 {
        rounded @ ..1_000 => rounded.to_string(),
        rounded @ ..1_000_000 => format!("{},{:03}", rounded / 1_000, rounded % 1_000),
        rounded => format!("{},{:03},000", rounded / 1_000_000, rounded / 1_000 % 1_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_digits_at_most() {
        let values = [0.0, 1.74, 54.4, 487.2, 3_484.0, 107_449.0, 999_900.0];
        assert_eq!(values.map(number), ["0", "1.7", "54", "487", "3,480", "107,000", "1,000,000"]);
    }

    /// With `UPDATE_DOCS=1`, renders the stored results again.
    #[test]
    fn the_published_table_and_chart_show_the_stored_results() {
        let read = |path| fs::read_to_string(shell::root().join(path)).unwrap();
        let results = read(RESULTS).parse().unwrap();
        if std::env::var_os("UPDATE_DOCS").is_some() {
            publish(&results).unwrap();
        }
        for (path, text) in render(&results).unwrap() {
            assert!(read(path) == text, "{path} is outdated; hint: run this test with UPDATE_DOCS=1");
        }
    }
}
