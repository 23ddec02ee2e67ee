//! `cargo x`: the project's own commands. Each verb that measures or counts ends with one line of JSON on stdout;
//! progress and talk go to stderr. Nothing here is part of the product.

mod audit;
mod bench;
mod checks;
mod crash;
mod guide;
mod lean;
mod load;
mod machine;
mod mutate;
mod relay;
mod shell;
mod soak;
mod tidy;
mod tiers;
mod way;
mod world;

use anyhow::{Context, Result, anyhow};
use clap::{Parser, Subcommand};
use serde_json::json;
use std::process::ExitCode;

#[derive(Parser)]
#[command(name = "cargo x", about = "The project's own commands", after_help = EXAMPLES)]
struct Args {
    #[command(subcommand)]
    verb: Verb,
}

const EXAMPLES: &str = "Examples:
  cargo x test                      the fast tier: every source and sink, on real servers
  cargo x test --full               adds other server versions, examples, lean builds, benchmarks and long crash runs
  cargo x test -- --test e2e upgrade      only the tests with this name
  cargo x sim --seeds 20000         the engine under 20,000 seeded schedules of failure
  cargo x sim --seed 4711           one schedule again
  cargo x crash --kills 50          real PostgreSQL and Kafka, two relays, 50 times SIGKILL
  cargo x crash --broker            the same for one of three brokers; --database, --failover: for PostgreSQL
  cargo x crash --matrix            a crash at every failpoint on each source, and around a send on each sink
  cargo x crash --matrix sent/sqlite/kafka      one of these
  cargo x mutate                    without each important mechanism in turn, its test must fail
  cargo x mutate case_r1            one of these
  cargo x soak --minutes 30         a steady rate with the broker out for 10 minutes: memory, backlog, recovery
  cargo x bench s4                  2 million waiting events into Kafka
  cargo x bench s1 s4 s2 --small    whether these scenarios run, in a minute
  cargo x guide                     the guide as a book, in target/guide
  cargo x services                  PostgreSQL and Kafka to play with, until Ctrl-C
  cargo x ci                        all that must be green before a merge";

#[derive(Subcommand)]
enum Verb {
    /// Installs and starts what the tests need, and runs the fast tier; arguments after `--` go to `cargo test`
    Test {
        /// Run the full tier
        #[arg(long)]
        full: bool,
        #[arg(last = true)]
        cargo: Vec<String>,
    },
    /// Runs the engine under seeded schedules of failure, in virtual time
    Sim {
        /// How many schedules [default: 1000, or the one of --seed]
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        seeds: Option<u64>,
        /// The first seed [default: 0]
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Kills real relays, brokers or databases under load, and counts what a consumer receives
    Crash(crash::Options),
    /// Takes one important mechanism after the other out of a copy of the tree; the test that guards it must fail
    Mutate {
        /// A part of the test's name, or of the file's [default: all]
        #[arg(default_value = "", hide_default_value = true)]
        filter: String,
    },
    /// Writes events at a steady rate for long, with the broker out in the middle; watches memory, backlog and its age
    Soak(soak::Options),
    /// Measures; see docs/benchmarks.md. One line of JSON for each scenario; s2 comes last
    Bench {
        #[arg(required = true)]
        scenarios: Vec<bench::Scenario>,
        #[command(flatten)]
        scale: bench::Scale,
    },
    /// Builds the guide as a book, to be read in a browser
    Guide,
    /// PostgreSQL 15 and Kafka on free ports, until Ctrl-C
    Services,
    /// Checks the rules of the house: sizes, words, arrows between crates, documents, requirements
    Tidy,
    /// All that must be green before a merge; the same script that runs on a new machine
    Ci,
}

impl Verb {
    /// It measures or counts, and ends with a line of JSON in any case.
    fn has_a_line(&self) -> bool {
        !matches!(self, Verb::Services | Verb::Guide | Verb::Ci)
    }
}

/// What went wrong was told by a line of JSON already.
#[derive(Debug)]
struct Told(String);

impl std::fmt::Display for Told {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Told {}

fn main() -> ExitCode {
    let verb = Args::parse().verb;
    let has_a_line = verb.has_a_line();
    let result = std::panic::catch_unwind(|| run(verb)).unwrap_or_else(|_| Err(anyhow!("it panicked: see above")));
    let Err(error) = result else { return ExitCode::SUCCESS };
    if has_a_line && !error.is::<Told>() {
        println!("{}", json!({ "error": format!("{error:#}") }));
    }
    eprintln!("cargo x: {error:#}");
    ExitCode::FAILURE
}

fn run(verb: Verb) -> Result<()> {
    if matches!(
        verb,
        Verb::Test { .. } | Verb::Crash(_) | Verb::Mutate { .. } | Verb::Soak(_) | Verb::Bench { .. } | Verb::Services
    ) {
        let packages = if matches!(verb, Verb::Test { full: true, .. }) { "examples" } else { "servers" };
        shell::run(shell::command("bash", &[".ci/packages", packages]))?;
    }
    match verb {
        Verb::Test { full, cargo } => tiers::run(full, &cargo),
        Verb::Sim { seeds, seed } => {
            let (first, count) = (seed.unwrap_or(0), seeds.unwrap_or(if seed.is_some() { 1 } else { 1_000 }));
            checks::sim(first..first.checked_add(count).context("there are no seeds beyond 2^64")?)
        }
        Verb::Crash(options) => crash::run(options),
        Verb::Mutate { filter } => mutate::run(&filter),
        Verb::Soak(options) => soak::run(options),
        Verb::Bench { scenarios, scale } => bench::run(scenarios, scale),
        Verb::Services => checks::services(),
        Verb::Guide => guide::guide(),
        Verb::Tidy => checks::tidy(),
        Verb::Ci => checks::ci(),
    }
}
