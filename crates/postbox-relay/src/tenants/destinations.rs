//! Compares a tenant's destinations between its turns. Relays divide the tenants among themselves, so two relays with
//! different destinations may never take a turn in the same tenant.

use super::Context;
use super::board::Entry;
use super::relays::Assignment;
use super::server::Server;
use crate::config::TenantSettings;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The interval for the first tenant, which reveals a conflict for all, and for a tenant that has a conflict.
const INTERVAL: Duration = Duration::from_secs(10);

/// Each comparison takes a connection, so the other tenants have only one in this many intervals.
const IDLE_INTERVALS: u64 = 30;

/// Runs until the future is dropped.
pub(super) async fn run(context: Arc<Context>, server: Arc<Server>, tenant: Arc<TenantSettings>, entry: Arc<Entry>) {
    let settings = &tenant.settings;
    let reporters = entry.reporters(settings);

    // The name spreads the comparisons over time.
    let hash = postbox_engine::key_of("destinations", &entry.name);
    sleep(INTERVAL.mul_f64(hash as f64 / u64::MAX as f64)).await;

    for tick in hash % IDLE_INTERVALS.. {
        let is_alone = context.relays.count() == 1 && context.relays.assignment(&entry.name) == Assignment::Own;
        let is_due = !is_alone && (tick % IDLE_INTERVALS == 0 || context.board.is_first_tenant(&entry.name));
        let is_urgent = reporters.values().any(|reporter| reporter.is_urgent() || reporter.is_contested());
        let is_working = entry.health().error.is_none();

        if is_working && (is_due || is_urgent) {
            let _connection = server.reserve_connection().await;

            if let Ok(admin) = settings.source_database().open_admin() {
                for reporter in reporters.values() {
                    reporter.compare(&*admin).await;
                }
            }
        }
        sleep(INTERVAL).await;
    }
}
