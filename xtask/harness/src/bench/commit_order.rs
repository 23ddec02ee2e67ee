//! `cargo x bench commit-order`: what the setting `commit_order` costs the smallest transaction. No relay runs.
//!
//! The setting keeps an aggregate's events in order even if a transaction publishes before it updates the aggregate's row.
//! `ratio` is the writers' rate with the setting, divided by their rate without it.

use super::receive::ratio;
use super::{Scale, line, median, pgbench};
use crate::load::{KEYS, payload};
use crate::world::{Setup, postbox, start_postgres};
use crate::{builds, shell};
use anyhow::Result;
use std::time::Duration;

const DATABASE: &str = "postgres";
const TIME: Duration = Duration::from_secs(4);

pub(super) fn run(scale: Scale) -> Result<()> {
    let server = start_postgres(Setup { bench: true, ..Setup::default() })?;
    let url = server.url(DATABASE);
    let folder = tempfile::tempdir()?;

    // `small` selects a short trial run, which uses a debug build.
    let mut migrate = postbox(&builds::full_relay(scale.small)?, folder.path(), &["migrate"]);
    migrate.env("DATABASE_URL", &url);
    shell::run(migrate)?;

    // Half-empty pages leave room for HOT updates, so the UPDATE adds little to the measured cost.
    let create_accounts = format!(
        "CREATE TABLE account (id bigint PRIMARY KEY, version bigint NOT NULL) WITH (fillfactor = 50);
         INSERT INTO account SELECT n, 0 FROM generate_series(1, {KEYS}) n;
         ANALYZE account"
    );
    server.execute(DATABASE, &create_accounts)?;

    let script = folder.path().join("transaction.sql");
    let transaction = format!(
        "\\set id random(1, {KEYS})
         BEGIN;
         UPDATE account SET version = version + 1 WHERE id = :id;
         SELECT postbox.publish('account', :id::text, 'account.changed', '{payload}');
         COMMIT;",
        // pgbench would take a colon with a digit for a variable.
        payload = payload(1, scale.size).replace(':', ": "),
    );
    std::fs::write(&script, transaction)?;

    let measure = |is_on: bool| {
        server.execute(DATABASE, &format!("SELECT postbox.set_commit_order({is_on})"))?;
        pgbench::rate(&url, &script, scale.time(TIME))
    };

    // The measurements alternate, and `ratio` takes the median of the rounds' ratios, so a drift in speed affects both.
    let mut without = Vec::new();
    let mut with = Vec::new();
    for _ in 0..scale.rounds(9) {
        without.push(measure(false)?);
        with.push(measure(true)?);
    }

    let figures = vec![
        ("scenario", "commit-order".into()),
        ("ratio", ratio(&with, &without).into()),
        ("transactions_per_s", median(with).into()),
    ];
    println!("{}", line(&figures));
    Ok(())
}
