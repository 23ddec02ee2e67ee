//! `postbox relay`: runs until a signal, and says on stderr how it goes.

use crate::cli::RelayArgs;
use crate::config::{Config, DEFAULT_URL, SinkName};
use crate::database::{self, Database};
use crate::failure::Failure;
use crate::run::Runner;
use crate::screen::Screen;
use crate::signals::Signals;
use crate::watch::{self, Watch};
use crate::{demo, http, live};
use postbox_engine::{SourceErrorKind, Stopped};
use std::pin::pin;
use std::time::Duration;

/// From one try to make the tables to the next: as in any outage of the database.
const TRY_EVERY: Duration = Duration::from_secs(5);
/// Reading, sending and settling overlap; the sinks' own threads do the rest.
const WORKERS: usize = 2;

pub(crate) fn run(config: &Config, args: &RelayArgs) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(WORKERS).enable_all().build()?;
    let outcome = runtime.block_on(relay(config, args));
    // What still runs is a send that was given up, or a worker that waits for a database.
    runtime.shutdown_background();
    outcome
}

async fn relay(config: &Config, args: &RelayArgs) -> Result<(), Failure> {
    let screen = Screen::new()?;
    let mut stop = pin!(Signals::new()?.stop());
    let unnamed = database::all(config).into_iter().find(|database| database.name.is_none());
    let shop = match (args.demo, unnamed.and_then(|database| database.location().sqlite_path())) {
        (true, None) => {
            return Err(Failure::usage(
                "--demo writes orders into SQLite, and the configuration names another database",
            )
            .remedy("unset source.url and DATABASE_URL, or leave --demo out"));
        }
        (demo, path) => path.filter(|_| demo),
    };
    let runner = Runner::new(config)?; // all of the configuration is looked at before anything is made
    let to_stdout = config.stream.values().all(|stream| stream.sink == SinkName::Stdout);
    if args.demo && !to_stdout {
        return Err(Failure::usage(
            "--demo writes orders that nobody placed, and a stream would carry them to its destination",
        )
        .remedy("run it in an empty folder, or leave --demo out"));
    }
    let listener = http::bind(config.http.listen).await?;
    if let Some(database) = unnamed.filter(|database| database.section.url.is_none() || args.demo) {
        tokio::select! {
            biased; // a stop signal wins over a lock that is waited for
            () = &mut stop => {
                screen.say("stopped while it waited for the database file; nothing was sent");
                return Ok(());
            }
            made = make_tables(database, &screen) => made?,
        }
    }
    let shop = shop.map(|path| demo::open(&path, &config.source.schema)).transpose()?;
    announce(config, &screen, shop.is_some());
    let counters = runner.counters();
    let watches = Watch::all(config, &counters);
    let telling = tokio::spawn(live::tell(screen.clone(), counters.clone(), watches.clone()));
    let watching = tokio::spawn(watch::keep(watches, listener));
    let outcome = runner.run(stop).await;
    telling.abort();
    watching.abort();
    screen.clear();
    drop(shop);
    match outcome? {
        Stopped::Clean if counters.iter().all(|(_, counters)| counters.snapshot().tenures == 0) => {
            screen.say("stopped: no lease was ours, and nothing was sent")
        }
        Stopped::Clean => screen.say("stopped: nothing is in hand, and the lease is handed over"),
        Stopped::LeaseKept => {
            screen.say("stopped, and the database did not take the lease back: it ends by itself; what could not be recorded is sent again")
        }
        Stopped::Abandoned { in_flight } => screen.say(&format!(
            "stopped at relay.drain_timeout: {in_flight} events had no answer yet, or it could not be recorded; the next relay sends them again"
        )),
    }
    Ok(())
}

/// The embedded default is ready without a command; a database that somebody named is changed by `migrate` only. A lock
/// that another process holds is waited for.
async fn make_tables(database: Database<'_>, screen: &Screen) -> Result<(), Failure> {
    let path = database.location().sqlite_path().filter(|path| !path.exists());
    let admin = database.admin()?;
    if let Some(warning) = database.install_warning() {
        tracing::warn!("{warning}");
    }
    while let Err(error) = admin.migrate("outbox").await {
        if error.kind != SourceErrorKind::Unavailable {
            return Err(error.into());
        }
        tracing::warn!(%error, "the source is out");
        tokio::time::sleep(TRY_EVERY).await;
    }
    if let Some(path) = path {
        screen.say(&format!("made {}, a SQLite database with the outbox", path.display()));
    }
    Ok(())
}

fn announce(config: &Config, screen: &Screen, demo: bool) {
    for (name, stream) in &config.stream {
        let url = database::of(config, stream).section.url();
        screen.say(&format!("relay: stream {name}, from {url} to {}; Ctrl-C stops it", stream.sink.as_str()));
    }
    if demo {
        screen.say(
            "demo: a small shop writes orders; each business transaction also writes its event, and here they arrive.\n\
             In another terminal, in this folder, try:\n  \
             postbox status\n  \
             postbox publish order 42 order.placed '{\"total\": 10}'\n  \
             postbox trace EVENT_ID",
        );
    } else if config.source.url().expose_secret() == DEFAULT_URL
        && config.stream.values().all(|s| s.sink == SinkName::Stdout && s.source.is_none())
    {
        screen.say("this is the embedded default, the file postbox.db in this folder; try: postbox relay --demo");
    }
}
