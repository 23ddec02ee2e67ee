//! The binary behind `cargo x sim`. `postbox-sim FIRST END` runs the seeds `FIRST..END` and prints one line of JSON.

use postbox_sim::Summary;
use std::process::ExitCode;

/// The number of seeds between progress reports.
const PROGRESS_INTERVAL: usize = 50_000;

fn main() -> ExitCode {
    let seeds: Vec<u64> = std::env::args().skip(1).filter_map(|arg| arg.parse().ok()).collect();
    let &[first, end] = &seeds[..] else {
        eprintln!("usage: postbox-sim FIRST END; see `cargo x sim --help`");
        return ExitCode::FAILURE;
    };

    let mut total = Summary::default();
    for from in (first..end).step_by(PROGRESS_INTERVAL) {
        let to = end.min(from.saturating_add(PROGRESS_INTERVAL as u64));
        // `None` runs the engine without a planted bug.
        match postbox_sim::run(from..to, None) {
            Ok(summary) => total.add(&summary),
            Err(failure) => {
                println!("{}", serde_json::json!({ "failed_seed": failure.seed }));
                eprintln!("{failure}");
                return ExitCode::FAILURE;
            }
        }

        if to < end {
            eprintln!("{} of {} seeds, nothing lost or reordered", to - first, end - first);
        }
    }

    println!("{}", serde_json::to_string(&total).expect("numbers"));
    ExitCode::SUCCESS
}
