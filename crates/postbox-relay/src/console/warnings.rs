//! Prints what the database layer warns of, for the commands that keep no log.

use std::fmt::Debug;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

/// From now on, prints the warnings about the schema, such as a lost grant, whatever `RUST_LOG` says.
pub(crate) fn print_schema_warnings() {
    let targets = ["postbox_db", "postbox_relay::service::maintenance", "postbox_relay::service::setup"];
    let filter = Targets::new().with_targets(targets.map(|target| (target, Level::WARN)));

    // With tenants, a command runs once for each, and only its first run installs the subscriber.
    let _ = tracing_subscriber::registry().with(Warnings).with(filter).try_init();
}

struct Warnings;

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "message" {
                super::warning(&format!("{value:?}"));
            }
        });
    }
}
