//! Runs the textbook loop. Usage: `textbook URL BROKERS TOPIC`.

fn main() -> anyhow::Result<()> {
    xtask_textbook::run(&Vec::from_iter(std::env::args().skip(1)))
}
