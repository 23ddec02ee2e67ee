//! The `cargo x` commands that start servers, and so need every connector's client. xtask builds this crate on demand,
//! and passes its command line on.

mod audit;
mod bench;
mod crash;
mod installation;
mod latencies;
mod load;
mod machine;
mod receive_world;
mod relay;
mod servers;
mod sink_world;
mod source_world;
mod tenant_world;
mod world;

use anyhow::Result;
use clap::Parser;
use std::process::ExitCode;
use xtask::{Reported, builds, dist, shell, tools};

#[derive(Parser)]
#[command(bin_name = "cargo x")]
enum Task {
    /// Kill real relays, brokers or databases under load
    Crash(crash::Options),
    /// Run benchmarks (see docs/reference/benchmarks.md). Prints one line of JSON per scenario
    Bench {
        #[arg(required = true)]
        scenarios: Vec<bench::Scenario>,
        #[command(flatten)]
        scale: bench::Scale,
    },
    /// Run the textbook polling loop without a separate build, for `bench peers --small`
    Textbook { args: Vec<String> },
    /// Apply a consumer's events, for `crash --receive` and `bench end-to-end`
    Worker { url: String },
    /// Test the crates, packages and deployment files that users install
    Installation(installation::Options),
    /// Run PostgreSQL and Kafka until Ctrl-C
    Services,
    /// Download the servers that are not installed, for `test`
    DownloadServers,
    /// Run a command whose test processes share servers, for `test`
    WithSharedServers {
        #[arg(last = true)]
        command: Vec<String>,
    },
}

fn main() -> ExitCode {
    let task = Task::parse();
    // These commands print their results as JSON, so `exit_code` also reports their failure in a line of JSON.
    let prints_json = matches!(task, Task::Crash(_) | Task::Bench { .. } | Task::Installation(_));
    xtask::exit_code(prints_json, || run(task))
}

fn run(task: Task) -> Result<()> {
    match task {
        Task::Crash(options) => crash::run(options),
        Task::Bench { scenarios, scale } => bench::run(scenarios, scale),
        Task::Textbook { args } => xtask_textbook::run(&args),
        Task::Worker { url } => crash::worker(&url),
        Task::Installation(options) => installation::run(&options),
        Task::Services => servers::until_interrupted(),
        Task::DownloadServers => servers::download(),
        Task::WithSharedServers { command } => servers::share(&command),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `harness_runs` lists the command lines that the full test tier passes to this program.
    #[test]
    fn every_run_is_a_valid_command() {
        for run in xtask::harness_runs() {
            assert!(Task::try_parse_from(["x"].into_iter().chain(run.split(' '))).is_ok(), "{run}");
        }
    }

    #[test]
    fn every_source_and_sink_has_a_crash_run() {
        let runs = xtask::harness_runs();
        let values = |option: &str| {
            Vec::from_iter(runs.iter().filter_map(|run| run.split_once(option)).flat_map(|(_, names)| names.split(',')))
        };

        for sink in sink_world::SINKS {
            assert!(values("--sink ").contains(&sink), "{sink}");
        }
        for source in source_world::SOURCES {
            assert!(values("--source ").contains(&source.name), "{}", source.name);
        }
    }
}
