//! `cargo x crash --matrix`: a relay crashes at a failpoint while a writer is at work and some events are held. Started again,
//! it must deliver all that committed, in order, with a bounded number of duplicates. A cell in which nothing crashed fails.
//! The matrix is additive: every failpoint on each source, and only the sending failpoints on each further sink.

mod cell;
mod destination;
mod outbox;

use crate::{Told, shell};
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
/// At once, per core: most of a cell is waiting for a dead relay's lease to end.
const CELLS: usize = 3;

/// What all cells share.
struct Servers {
    binary: PathBuf,
    postgres: Postgres,
    kafka: Kafka,
    runtime: Handle,
}

/// `filter`: a part of the cells' names, as in `sent`, `sqlite/kafka` or `sent/sqlite/kafka`. It selects from all combinations.
pub(super) fn run(filter: &str, runtime: Handle) -> Result<()> {
    let cells = cells(filter);
    ensure!(
        !cells.is_empty(),
        "no cell has {filter:?} in its name; they are FAILPOINT/SOURCE/SINK, as sent/sqlite/kafka"
    );
    let binary = shell::build_with_failpoints()?;
    let servers = Servers { binary, postgres: Postgres::start(PgVersion::V15)?, kafka: Kafka::start()?, runtime };
    let (begin, count) = (Instant::now(), cells.len());
    let (cells, outcomes) = (Mutex::new(cells), Mutex::new(Vec::new()));
    // From the end, where the longest are.
    let next = || cells.lock().unwrap_or_else(PoisonError::into_inner).pop();
    let work = || {
        while let Some(cell) = next() {
            let (begin, outcome) = (Instant::now(), cell.run(&servers));
            eprintln!("{:<32}{}   {:.1} s", cell.name(), row(&outcome), begin.elapsed().as_secs_f64());
            outcomes.lock().unwrap_or_else(PoisonError::into_inner).push((cell.name(), outcome));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..CELLS * std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    judge(&outcomes.into_inner().unwrap_or_else(PoisonError::into_inner), count, begin.elapsed().as_secs())
}

fn cells(filter: &str) -> Vec<Cell> {
    let mut cells = Vec::new();
    for &point in Failpoint::ALL {
        for source in SOURCES {
            if (point, source) == (Failpoint::Resharding, "sqlite") {
                continue; // a stream there has one shard
            }
            cells.extend(SINKS.map(|sink| Cell { point, source, sink }));
        }
    }
    cells.retain(|cell| match filter {
        "" => cell.sink == SINKS[0] || cell.source == SOURCES[0] && SENDING.contains(&cell.point),
        _ => cell.name().contains(filter),
    });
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

/// Adds the cells up.
fn judge(outcomes: &[(String, Result<Outcome>)], cells: usize, seconds: u64) -> Result<()> {
    let (mut sum, mut wrong) = (Outcome::default(), Vec::new());
    for (name, outcome) in outcomes {
        if let Ok(one) = outcome {
            sum.add(one);
        }
        if !outcome.as_ref().is_ok_and(|one| one.lost + one.reordered == 0) {
            wrong.push(name.as_str());
        }
    }
    let Outcome { crashes, written, lost, reordered, duplicated } = sum;
    println!(
        "{{\"cells\":{cells},\"wrong\":{},\"crashes\":{crashes},\"written\":{written},\"lost\":{lost},\"reordered\":{reordered},\
         \"duplicated\":{duplicated},\"seconds\":{seconds}}}",
        wrong.len()
    );
    if !wrong.is_empty() {
        bail!(Told(format!("of {cells} cells these are wrong: {}", wrong.join(", "))));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failpoint_has_its_cells_and_a_filter_finds_one() {
        assert_eq!(cells("").len(), Failpoint::ALL.len() * SOURCES.len() - 1 + SENDING.len() * (SINKS.len() - 1));
        assert_eq!(cells("/").len(), Failpoint::ALL.len() * SOURCES.len() * SINKS.len() - SINKS.len());
        for point in Failpoint::ALL {
            assert_eq!(cells(&format!("{}/postgres/kafka", point.name())).len(), 1);
        }
        assert_eq!(cells("nowhere").len(), 0);
    }

    #[test]
    fn a_cell_that_did_not_crash_or_lost_an_event_is_wrong() {
        let fine = || ("a".to_owned(), Ok(Outcome { crashes: 2, written: 9, duplicated: 3, ..Outcome::default() }));
        assert!(judge(&[fine(), fine()], 2, 1).is_ok());
        assert!(judge(&[fine(), ("b".into(), Err(anyhow::anyhow!("never passed")))], 2, 1).is_err());
        assert!(judge(&[fine(), ("b".into(), Ok(Outcome { lost: 1, ..Outcome::default() }))], 2, 1).is_err());
        assert!(judge(&[fine(), ("b".into(), Ok(Outcome { reordered: 1, ..Outcome::default() }))], 2, 1).is_err());
    }
}
