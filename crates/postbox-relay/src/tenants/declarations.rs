//! Keeps the configured consumers declared in a tenant's database, also while another relay serves the tenant.
//!
//! A declaration is the stored copy of a consumer's settings. It counts as live for `TENANT_LIFETIME` after each renewal.

use super::server::Server;
use crate::config::Settings;
use crate::receive::{Queues, TENANT_LIFETIME};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A tenant may be listed before it is migrated.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// With many tenants, some declarations expire instead, so that the relay stops soon.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until `stopped` closes. It takes one of the connections that are reserved for checking idle tenants.
pub(super) async fn run(server: &Server, settings: &Settings, mut stopped: watch::Receiver<()>) {
    // A tenant has one database, and so one queue at most. All its consumers are declared.
    let Some(database) = settings.queues().pop() else { return };
    let Ok(queues) = Queues::new(settings, database, |_| true) else { return };

    let renew = async {
        loop {
            let renewed = within_budget(server, &queues, timeout(QUERY_TIMEOUT, queues.renew())).await;
            let has_queue = matches!(renewed, Ok(Ok(roster)) if roster.has_queue());
            // Renewing after a third of the lifetime leaves time for retries before the declarations expire.
            sleep(if has_queue { TENANT_LIFETIME / 3 } else { RETRY_INTERVAL }).await;
        }
    };
    tokio::select! {
        biased; // the renewals never end
        _ = stopped.changed() => {}
        () = renew => {}
    }

    // Withdrawing saves the application's next release from waiting until these declarations expire.
    let _ = timeout(WITHDRAWAL_TIMEOUT, within_budget(server, &queues, queues.withdraw())).await;
}

/// Disconnects before it gives the reservation back, so that an idle tenant holds no connection outside the budget.
async fn within_budget<T>(server: &Server, queues: &Queues, work: impl Future<Output = T>) -> T {
    let _connection = server.reserve_connection().await;

    let result = work.await;
    queues.disconnect().await;
    result
}
