//! Deletes a tenant's expired inbox rows, stored responses and queue records. This runs apart from the tenant's streams,
//! which may be idle or may never stop. A `Foreign` tenant is left to the relay that it is assigned to.

use super::Context;
use super::board::Entry;
use super::relays::Assignment;
use super::server::Server;
use crate::config::Settings;
use crate::expiry::{Expiry, PAUSE};
use tokio::time::sleep;

/// Runs until the future is dropped. It takes one of the connections that are reserved for checking idle tenants.
pub(super) async fn run(context: &Context, server: &Server, settings: &Settings, entry: &Entry) {
    let Some(expiry) = Expiry::new(settings.source_database()) else { return };

    let mut pause = PAUSE;
    loop {
        sleep(pause).await;
        if context.relays.assignment(&entry.name) == Assignment::Foreign {
            pause = context.section.probe_interval;
            continue;
        }

        // A failing tenant may hang, and must not keep the healthy ones waiting.
        let permits = if entry.health().error.is_some() { &server.failing } else { &server.expiry };
        let _permit = permits.acquire().await;
        let _connection = server.reserve_connection().await;
        pause = expiry.round().await;
    }
}
