//! Starts PostgreSQL and Kafka for manual experiments: `cargo run -p postbox-testkit`. The servers stop when stdin
//! closes (Ctrl-D) or this process exits.

use anyhow::Result;
use postbox_testkit::services::{Kafka, PgVersion, Postgres};

fn main() -> Result<()> {
    let postgres = Postgres::start(PgVersion::installed())?;
    println!("postgres {} pid {} folder {}", postgres.admin_url(), postgres.pid(), postgres.folder().display());

    let kafka = Kafka::start()?;
    println!("kafka {} pid {} folder {}", kafka.bootstrap(), kafka.pid(), kafka.folder().display());

    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    kafka.stop()?;
    postgres.stop()
}
