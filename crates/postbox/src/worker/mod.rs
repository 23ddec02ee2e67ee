//! Applies the events in a consumer's queue (Cargo feature `worker`), which the relay fills. Start with [`Consumer`].
//!
//! The handler gets a transaction. Its writes commit together with the record that the event is applied, so each event has
//! one effect, in order per aggregate. Retries, backoff and dead events follow the consumer's policy.
//! [`Consumer::without_transaction`] is for mail and other external calls, [`Consumer::batches`] for read models and bulk
//! APIs, and [`TestRelay`] for your tests.

// The flow: `Consumer::work` runs one `dispatcher` and several slots on a single task. The dispatcher takes leases from the
// `queue` and adds them to `held`. Each `slot` takes one lease at a time from there, and runs the handler.

mod batches;
mod consumer;
mod declaration;
mod dispatcher;
mod event;
mod external;
mod failure_log;
mod handlers;
mod held;
mod inspect;
#[cfg(feature = "opentelemetry")]
mod metrics;
mod middleware;
#[cfg(feature = "sqlx-mysql")]
mod mysql;
mod notifications;
mod pacing;
mod permits;
mod postgres;
mod protocol;
mod queue;
mod run;
mod settings;
mod signals;
mod slot;
mod test_relay;
mod timestamp;
mod unfinished;
mod wake;

pub use batches::{BatchConsumer, BatchHandler, WithTransaction, WithoutTransaction};
pub use consumer::{Consumer, NO_TIMEOUT};
pub use declaration::Order;
pub use event::{HandlerError, QueuedEvent};
pub use middleware::{Middleware, Telemetry};
pub use protocol::QueueDatabase;
pub use test_relay::TestRelay;

use std::time::Duration;

/// The first wait of an idle worker, or after an error of the database. It doubles each time.
const IDLE_MIN: Duration = Duration::from_millis(10);
/// The longest wait after an error of the database.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
