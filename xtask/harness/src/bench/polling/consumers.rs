//! Measures the database load of a receiver from Kafka, and of each library's worker in turn. A handler inserts one row.
//!
//! The receiver is the process that moves messages from Kafka into the consumer's database. A conformance driver is a
//! library's test program, which takes JSON commands such as `WORK` on stdin.

use super::{RATES, WARM_UP, report};
use crate::bench::Scale;
use crate::bench::meter::Meter;
use crate::bench::schedule::{Schedule, WRITERS};
use crate::receive_world::ReceiveWorld;
use crate::relay::Relay;
use crate::source_world::{Database::Postgres, Session, log_in_as};
use crate::world::{Setup, postbox};
use crate::{load, shell};
use anyhow::{Result, ensure};
use std::path::Path;
use std::time::{Duration, Instant};

/// Each library, and the adapter of its conformance driver. The harness is the Rust worker itself.
const LIBRARIES: [(&str, Option<&str>); 5] = [
    ("rust", None),
    ("go", Some("pgx")),
    ("typescript", Some("pg")),
    ("python", Some("psycopg")),
    ("java", Some("jdbc")),
];
const WORK: &str = r#"{"do": "work", "consumer": "billing", "concurrency": 2, "batch": 1}"#;
const EFFECTS: &str = "CREATE TABLE effect (id bigserial, aggregate bigint, seq bigint, event_id text, detail text)";
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn run(binary: &Path, scale: Scale) -> Result<()> {
    // The meters read `pg_stat_statements`, which `statements` loads. They measure one role each, so the workers get a role
    // of their own, while the receiver connects as `postgres`.
    let setup = Setup { bench: true, statements: true, ..Setup::default() };
    let receive_settings = "";
    let world = ReceiveWorld::start(binary, "kafka", setup, receive_settings).await?;
    let worker_url = log_in_as(Postgres, &world.consumer_url, "worker").await?;
    let mut worker_meter = Meter::open(Postgres, &world.consumer_url, "worker").await?;
    let mut receiver_meter = Meter::open(Postgres, &world.consumer_url, "postgres").await?;

    // The meter's URL has a third role, so that this session's polling counts for neither of the two.
    let mut session = Session::connect(Postgres, &worker_meter.url).await?;
    session.execute(EFFECTS).await?;

    let _processes = [world.relay()?, world.receiver()?];
    let folder = tempfile::tempdir()?;
    let mut written = 0;

    for (library, adapter) in LIBRARIES {
        let mut worker = start_worker(library, adapter, &worker_url, folder.path())?;
        // The drivers' handler for the event type `raw` accepts any payload.
        let insert = load::INSERT.replace("order.placed", "raw");
        let target = (world.outbox_url.as_str(), insert.as_str());

        // One writer writes a single event, whose effect shows that the worker has started.
        load::all(load::write_steadily(target, 1, written..written + 1, 1, scale.size, Instant::now(), |_| {})).await?;
        written += 1;
        wait_for_effects(&mut session, written, &mut worker).await?;

        let schedule = Schedule::new(RATES, WARM_UP, scale);
        let due = schedule.due();
        let events = written..written + schedule.events();
        // Event numbers continue from one library to the next, but each schedule counts from zero.
        let writers = load::write_when_due(target, WRITERS, events, scale.size, move |n| due(n - written), |_| {});
        tokio::try_join!(
            load::all(writers),
            report("receiver", &mut receiver_meter, &schedule),
            report(library, &mut worker_meter, &schedule),
        )?;

        written += schedule.events();
        wait_for_effects(&mut session, written, &mut worker).await?;
    }
    Ok(())
}

/// Despite their names, `postbox` builds a command for any program, and `Relay` is the handle of any child process.
fn start_worker(library: &str, adapter: Option<&str>, url: &str, folder: &Path) -> Result<Relay> {
    let log = folder.join(library);
    let Some(adapter) = adapter else {
        return Relay::spawn(postbox(&std::env::current_exe()?, folder, &["worker", url]), log);
    };

    let tasks = format!("clients/{library}/tasks");
    shell::output(shell::command("bash", &[&tasks, "prepare"]))?;

    // A driver stops at the end of its input. So after `WORK`, which is `$0`, `tail` keeps stdin open until the
    // driver exits.
    let script = r#"exec bash "$@" < <(echo "$0"; exec tail --follow --pid=$$ /dev/null)"#;
    Relay::spawn(postbox("bash".as_ref(), &shell::root(), &["-c", script, WORK, &tasks, "driver", adapter, url]), log)
}

async fn wait_for_effects(session: &mut Session, events: u64, worker: &mut Relay) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let effects = session.number("SELECT count(*) FROM effect").await?;
        if effects == events {
            return Ok(());
        }

        worker.alive()?;
        ensure!(
            effects < events && Instant::now() < deadline,
            "{effects} effects of {events} events:\n{}",
            worker.log_tail()
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
