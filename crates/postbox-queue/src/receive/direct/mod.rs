//! Delivers a stream straight into consumers' queues, without a broker.
//!
//! The `sink` stores each batch, and `printing` also prints it. When a relay takes the stream over, the `handover` first
//! delivers the events that the consumers have missed, which `history` finds in the `outbox`. The `upkeep` runs beside them.
//!
//! For a backfill, `past` reads the archive and the outbox together, unless `gaps` finds that events are missing.

mod due_order;
mod gaps;
pub(crate) mod handover;
pub(crate) mod history;
pub(crate) mod outbox;
pub(crate) mod past;
mod printing;
mod sink;
pub(crate) mod upkeep;

use super::queues::Queues;
use super::stream::{Outbox, StreamOptions};
use handover::{AfterHandover, Handover};
use postbox_sinks::connector::Connector;
use printing::PrintingSink;
use sink::QueueSink;
use std::sync::Arc;
use upkeep::Upkeep;

/// Builds a stream's sink and its upkeep, without connecting. `databases` begins with the stream's own, if that can have a
/// queue. `printer` takes every event, after the consumers.
///
/// With `main_outbox`, the sink takes the stream over from a relay that has delivered elsewhere. The stream's own
/// database must then have a queue.
pub fn queue_sink(
    stream: StreamOptions,
    databases: Vec<Arc<Queues>>,
    main_outbox: Option<Outbox>,
    printer: Option<Arc<dyn Connector>>,
) -> (Box<dyn Connector>, Upkeep) {
    let stream = Arc::new(stream);
    let prints = printer.is_some();
    let handover = main_outbox.map(|outbox| Arc::new(Handover::new(outbox, &databases[0])));

    let queues = QueueSink::new(stream.clone(), databases.clone(), prints);
    let mut sink: Box<dyn Connector> = match printer {
        Some(printer) => Box::new(PrintingSink { queues, printer }),
        None => Box::new(queues),
    };
    if let Some(handover) = handover.clone() {
        sink = Box::new(AfterHandover { handover, sink });
    }

    (sink, Upkeep { stream, databases, handover, prints })
}
