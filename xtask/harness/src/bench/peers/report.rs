//! Publishes the results of `cargo x bench peers` as a table in docs/reference/benchmarks.md and as a chart.
//!
//! The raw results are kept beside them, so that a test can check that all three agree. A peer is one of the
//! compared publishers, and has one column.

use super::chart::{self, Bar, Panel};
use super::publisher::Peer;
use crate::shell;
use anyhow::{Context, Result};
use serde_json::Value;
use std::fs;

const RESULTS: &str = "docs/reference/peers.json";
const PAGE: &str = "docs/reference/benchmarks.md";
const CHART: &str = "docs/images/peers.svg";
const TABLE_BEGIN: &str = "<!-- `cargo x bench peers --publish` writes this table. -->\n";
const TABLE_END: &str = "<!-- End of the table. -->\n";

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

const COST: &[Measurement] = &[
    row("idle_connections", "Connections", None),
    row("idle_statements_per_s", "Idle: statements/s", None),
    row("idle_database_percent", "Idle: database CPU, %", None),
    row("20_statements_per_s", "20 events/s: statements/s", None),
    row("20_database_percent", "20 events/s: database CPU, %", Some("lower")),
    row("200_statements_per_s", "200 events/s: statements/s", None),
    row("200_database_percent", "200 events/s: database CPU, %", None),
    row("1000_statements_per_s", "1,000 events/s: statements/s", None),
    row("1000_database_percent", "1,000 events/s: database CPU, %", None),
];

const LATENCY: &[Measurement] = &[
    row("20_p50_ms", "20 events/s: p50, ms", None),
    row("20_p99_ms", "20 events/s: p99, ms", None),
    row("20_machine_percent", "20 events/s: all CPU, %", None),
    row("200_p50_ms", "200 events/s: p50, ms", Some("lower")),
    row("200_p99_ms", "200 events/s: p99, ms", None),
    row("200_machine_percent", "200 events/s: all CPU, %", None),
    row("1000_p50_ms", "1,000 events/s: p50, ms", None),
    row("1000_p99_ms", "1,000 events/s: p99, ms", None),
    row("1000_machine_percent", "1,000 events/s: all CPU, %", None),
    row("1000_broker_percent", "1,000 events/s: broker CPU, %", None),
    row("busy_p50_ms", "Busy machine: p50, ms", None),
    row("busy_p99_ms", "Busy machine: p99, ms", None),
    row("many_p50_ms", "48 partitions: p50, ms", None),
    row("many_p99_ms", "48 partitions: p99, ms", None),
    row("many_machine_percent", "48 partitions: all CPU, %", None),
    row("many_busy_p50_ms", "48 partitions, busy: p50, ms", None),
    row("many_busy_p99_ms", "48 partitions, busy: p99, ms", None),
];

const LIMITS: &[Measurement] = &[
    row("events_per_s", "Drain, events/s", Some("higher")),
    row("cpu_us_per_event", "CPU per drained event, µs", None),
    row("rss_mb", "Peak memory, MB", Some("lower")),
    row("writers_per_s", "Writers, transactions/s", Some("higher")),
    row("restart_pause_ms", "Pause after a kill, ms", Some("lower")),
    row("standby_pause_ms", "With a standby, ms", None),
    row("duplicates", "Duplicates after a kill", None),
];

/// In the order of the page.
const TABLES: [&[Measurement]; 3] = [COST, LATENCY, LIMITS];
/// postbox on its own outbox, postbox reading Debezium's table from the WAL, Debezium, and a plain polling loop.
const IN_CHART: [Peer; 4] = [Peer::Log, Peer::Wal, Peer::Debezium, Peer::Textbook];

/// Writes the results, the page and the chart. Parts that have not run keep their stored results.
pub(super) fn publish(measured: &Value) -> Result<()> {
    let results: &mut Value = &mut fs::read_to_string(shell::root().join(RESULTS))?.parse()?;
    merge(results, measured);

    // One line per peer, instead of one per sample.
    let fields = results.as_object().context("the results are not an object")?;
    let lines = Vec::from_iter(fields.iter().map(|(name, value)| format!("  \"{name}\": {value}")));
    fs::write(shell::root().join(RESULTS), format!("{{\n{}\n}}\n", lines.join(",\n")))?;

    for (path, text) in render(results)? {
        fs::write(shell::root().join(path), text).with_context(|| format!("cannot write {path}"))?;
    }
    Ok(())
}

fn merge(stored: &mut Value, measured: &Value) {
    match measured.as_object() {
        Some(fields) => {
            for (name, value) in fields {
                merge(&mut stored[name], value);
            }
        }
        None => *stored = measured.clone(),
    }
}

/// The paths and the new contents of the page and the chart.
fn render(results: &Value) -> Result<[(&'static str, String); 2]> {
    let page = fs::read_to_string(shell::root().join(PAGE))?;
    let missing = || format!("{PAGE} has lost the comments around its tables of peers");

    let mut rendered = String::new();
    let mut rest = page.as_str();
    for measurements in TABLES {
        let (before, from_table) = rest.split_once(TABLE_BEGIN).with_context(missing)?;
        rest = from_table.split_once(TABLE_END).with_context(missing)?.1;
        rendered.extend([before, TABLE_BEGIN, "\n", &table(results, measurements), "\n", TABLE_END]);
    }
    Ok([(PAGE, rendered + rest), (CHART, chart::svg(&panels(results)))])
}

/// Omits the peers that lack the first measurement, because not every peer has results for every table.
fn table(results: &Value, measurements: &[Measurement]) -> String {
    let peers =
        Vec::from_iter(Peer::ALL.into_iter().filter(|peer| results[peer.key()][measurements[0].field].is_number()));
    let row = |title: &str, cell: &dyn Fn(Peer) -> String| {
        format!("| {title} | {} |\n", Vec::from_iter(peers.iter().copied().map(cell)).join(" | "))
    };

    let mut text = row("", &|peer| peer.title().into()) + &"|---".repeat(peers.len() + 1) + "|\n";
    for Measurement { field, title, .. } in measurements {
        text += &row(title, &|peer| cell(&results[peer.key()], field));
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
        Some(Panel { title, bars: IN_CHART.into_iter().filter_map(bar).collect() })
    };
    TABLES.into_iter().flatten().filter_map(panel).collect()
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
    use crate::bench::peers::Samples;
    use serde_json::json;

    #[test]
    fn numbers_have_three_digits_at_most() {
        let values = [0.0, 1.74, 54.4, 487.2, 3_484.0, 107_449.0, 999_900.0];
        assert_eq!(values.map(number), ["0", "1.7", "54", "487", "3,480", "107,000", "1,000,000"]);
    }

    #[test]
    fn three_rounds_are_published_as_median_and_range() {
        let mut samples = Samples::default();
        for measurement in TABLES.into_iter().flatten() {
            samples.0.insert(measurement.field.into(), vec![30.0, 10.0, 14.0]);
        }
        // The new rounds must replace this stored result, or its sample would widen the range to 75.
        let mut results = json!({ "log": { "rss_mb": 75.0, "samples": { "rss_mb": [75.0] } } });

        merge(&mut results, &json!({ "log": samples.json() }));

        for measurements in TABLES {
            assert_eq!(table(&results, measurements).matches("| 14 (10–30) |").count(), measurements.len());
        }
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
