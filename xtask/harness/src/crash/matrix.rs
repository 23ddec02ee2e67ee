//! `cargo x crash --matrix`: crashes a relay at a failpoint while a writer is active and some events are failing. After a
//! restart, the relay must deliver every committed event in order, with a bounded number of duplicates.
//!
//! A cell is one combination of failpoint, source and sink. It fails if no crash happened. By default, the matrix
//! covers every failpoint on each source, but only the sending failpoints on each additional sink.
//!
//! A failpoint is a named point in postbox's code at which a test can make the process abort, hang or fail. The source is
//! the outbox's database, and the sink is where the relay sends.

mod cell;
mod destination;
mod outbox;

use crate::{Reported, builds};
use anyhow::{Result, bail, ensure};
use cell::{Cell, Outcome};
use postbox_engine::failpoint::Failpoint;
use postbox_testkit::services::{Kafka, PgVersion, Postgres};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use tokio::runtime::Handle;

const SOURCES: [&str; 2] = ["postgres", "sqlite"];
const SINKS: [&str; 3] = ["kafka", "webhook", "stdout"];
/// The failpoints whose effect depends on the sink.
const SENDING: [Failpoint; 2] = [Failpoint::Sending, Failpoint::Sent];
/// Concurrent cells per core. A cell mostly waits for a crashed relay's lease to expire.
const CELLS_PER_CORE: usize = 3;

/// The servers and binary that all cells share.
struct Servers {
    binary: PathBuf,
    postgres: Postgres,
    kafka: Kafka,
    runtime: Handle,
}

/// Runs the default cells if `filter` is empty. Otherwise runs every combination whose name contains `filter`, such as
/// `sent` or `sqlite/kafka`.
pub(super) fn run(filter: &str, runtime: Handle) -> Result<()> {
    let cells = cells(filter);
    ensure!(
        !cells.is_empty(),
        "no cell matches {filter:?}; hint: names are FAILPOINT/SOURCE/SINK, such as sent/sqlite/kafka"
    );

    let binary = builds::with_failpoints()?;
    let servers =
        Servers { binary, postgres: Postgres::start(PgVersion::installed())?, kafka: Kafka::start()?, runtime };

    let begin = Instant::now();
    let count = cells.len();
    let cells = Mutex::new(cells);
    let outcomes = Mutex::new(Vec::new());
    // The slowest cells are at the end of the list, so start there.
    let next = || cells.lock().unwrap_or_else(PoisonError::into_inner).pop();
    let work = || {
        while let Some(cell) = next() {
            let begin = Instant::now();
            let outcome = cell.run(&servers);
            eprintln!("{:<32}{}   {:.1} s", cell.name(), row(&outcome), begin.elapsed().as_secs_f64());
            outcomes.lock().unwrap_or_else(PoisonError::into_inner).push((cell.name(), outcome));
        }
    };

    std::thread::scope(|scope| {
        for _ in 0..CELLS_PER_CORE * std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });

    verify(&outcomes.into_inner().unwrap_or_else(PoisonError::into_inner), count, begin.elapsed().as_secs())
}

fn cells(filter: &str) -> Vec<Cell> {
    let mut cells = Vec::new();
    for &point in Failpoint::ALL {
        for source in SOURCES {
            if (point, source) == (Failpoint::Resharding, "sqlite") {
                continue; // SQLite streams have only one shard
            }
            cells.extend(SINKS.map(|sink| Cell { point, source, sink }));
        }
    }

    let is_default = |cell: &Cell| {
        let is_sending_from_first_source = cell.source == SOURCES[0] && SENDING.contains(&cell.point);
        cell.sink == SINKS[0] || is_sending_from_first_source
    };
    cells.retain(|cell| if filter.is_empty() { is_default(cell) } else { cell.name().contains(filter) });
    cells
}

fn row(outcome: &Result<Outcome>) -> String {
    match outcome {
        Ok(Outcome { crashes, written, lost, reordered, duplicated }) => format!(
            "{crashes} crashes   {written:>5} events   lost {lost}   reordered {reordered}   duplicated {duplicated:>4}"
        ),
        Err(error) => format!("FAILED: {error:#}"),
    }
}

/// Prints the totals, and fails if any cell failed or lost or reordered an event. Each cell checks its own limit on
/// duplicates.
fn verify(outcomes: &[(String, Result<Outcome>)], cells: usize, seconds: u64) -> Result<()> {
    let mut sum = Outcome::default();
    let mut failed = Vec::new();
    for (name, outcome) in outcomes {
        if let Ok(one) = outcome {
            sum.add(one);
        }
        if !outcome.as_ref().is_ok_and(|one| one.lost + one.reordered == 0) {
            failed.push(name.as_str());
        }
    }

    let Outcome { crashes, written, lost, reordered, duplicated } = sum;
    println!(
        "{{\"cells\":{cells},\"wrong\":{},\"crashes\":{crashes},\"written\":{written},\"lost\":{lost},\"reordered\":{reordered},\
         \"duplicated\":{duplicated},\"seconds\":{seconds}}}",
        failed.len()
    );

    if !failed.is_empty() {
        // `Reported` keeps the caller from printing a second line of JSON.
        bail!(Reported(format!("failed cells (out of {cells}): {}", failed.join(", "))));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_select_cells() {
        // Both counts subtract resharding on SQLite. Every name contains "/", so that filter selects all combinations.
        assert_eq!(cells("").len(), Failpoint::ALL.len() * SOURCES.len() - 1 + SENDING.len() * (SINKS.len() - 1));
        assert_eq!(cells("/").len(), Failpoint::ALL.len() * SOURCES.len() * SINKS.len() - SINKS.len());
        for point in Failpoint::ALL {
            assert_eq!(cells(&format!("{}/postgres/kafka", point.name())).len(), 1);
        }
        assert_eq!(cells("nowhere").len(), 0);
    }

    #[test]
    fn a_failed_cell_fails_the_matrix() {
        let passed = || ("a".to_owned(), Ok(Outcome { crashes: 2, written: 9, duplicated: 3, ..Outcome::default() }));

        assert!(verify(&[passed(), passed()], 2, 1).is_ok());
        assert!(verify(&[passed(), ("b".into(), Err(anyhow::anyhow!("never passed")))], 2, 1).is_err());
        assert!(verify(&[passed(), ("b".into(), Ok(Outcome { lost: 1, ..Outcome::default() }))], 2, 1).is_err());
        assert!(verify(&[passed(), ("b".into(), Ok(Outcome { reordered: 1, ..Outcome::default() }))], 2, 1).is_err());
    }
}
