//! An application that places orders, with a worker that bills them. Both keep trying while the database is away.

use super::hosting::DATABASE;
use postbox_testkit::services::execute;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// The customer of the order `number`, in SQL. Each customer is an aggregate.
pub(super) const CUSTOMER: &str = "number % 3";

/// Leaves CPU time to the other tests.
const PAUSE: Duration = Duration::from_millis(40);

/// Dropping it stops it.
pub(super) struct Application {
    writer: Option<Repeater>,
    _worker: Repeater,
}

impl Application {
    pub(super) fn start(port: u16, outbox: &'static str) -> Application {
        let writer = Repeater::start(move |number| place_order(port, outbox, number));
        let worker = Repeater::start(move |_| bill(port));

        Application { writer: Some(writer), _worker: worker }
    }

    pub(super) fn stop_ordering(&mut self) {
        let Repeater { running, thread } = self.writer.take().unwrap();
        drop(running);
        thread.join().unwrap();
    }
}

/// An order that fails is not placed again.
fn place_order(port: u16, outbox: &str, number: u32) {
    let place = format!(
        "WITH placed AS (INSERT INTO orders VALUES ({number}) RETURNING number)
         INSERT INTO {outbox} (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'customer', {CUSTOMER}, 'order.placed', '{number}'
         FROM placed"
    );
    let _ = execute(port, DATABASE, &place);
}

/// After a failure, the events return when their lease expires.
fn bill(port: u16) {
    let take = "SELECT lease, convert_from(payload, 'UTF8') FROM postbox.take('billing', 100)";
    let events = execute(port, DATABASE, take).unwrap_or_default();
    let Some(first) = events.first() else { return };

    let lease = first[0].as_deref().unwrap();
    let rows = Vec::from_iter(events.iter().map(|event| format!("({})", event[1].as_deref().unwrap()))).join(", ");
    let apply = format!("SELECT postbox.complete('{lease}'); INSERT INTO invoices (number) VALUES {rows}");
    let _ = execute(port, DATABASE, &apply);
}

/// A thread that calls a function with rising numbers, until `running` is dropped.
struct Repeater {
    running: Sender<()>,
    thread: JoinHandle<()>,
}

impl Repeater {
    fn start(step: impl Fn(u32) + Send + 'static) -> Repeater {
        let (running, stopped) = channel();
        let is_running = move |_: &u32| stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout);

        Repeater { running, thread: std::thread::spawn(move || (0..).take_while(is_running).for_each(step)) }
    }
}
