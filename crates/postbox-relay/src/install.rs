//! Installs or upgrades the schema of every configured database before a relay starts, as `postbox run` does on request.

use crate::config::{MAIN_STREAM, Settings};
use crate::failure::Failure;
use crate::service::{Error, Listing, Service, SetupStep};
use std::time::Duration;

/// The command whose work an installation does.
#[derive(Clone, Copy)]
pub(crate) enum Installation {
    Setup,
    Migrate,
}

/// Logs each tenant's failure, and returns the first one inside `Ok`. The consumers count as declared by a running process
/// for `lifetime`.
pub(crate) async fn install_all(
    settings: &Settings,
    installation: Installation,
    lifetime: Duration,
) -> Result<Option<Failure>, Error> {
    if settings.tenants.is_none() {
        return install(settings, installation, lifetime).await.map(|()| None);
    }

    let mut first_failure = None;
    for tenant in Listing::new(settings)?.read().await? {
        if let Err(error) = async { install(tenant.settings()?, installation, lifetime).await }.await {
            tracing::warn!(tenant = tenant.name, %error, "could not migrate a tenant");
            first_failure.get_or_insert(Failure::from(error).of_tenant(&tenant.name));
        }
    }
    Ok(first_failure)
}

async fn install(settings: &Settings, installation: Installation, lifetime: Duration) -> Result<(), Error> {
    let service = Service::new(settings);
    for database in settings.databases() {
        if let Some(warning) = service.install_warning(database).await? {
            tracing::warn!("{warning}");
        }
    }

    match installation {
        Installation::Setup => Box::pin(set_up(&service, lifetime)).await,
        Installation::Migrate => Box::pin(migrate(&service, lifetime)).await,
    }
}

async fn set_up(service: &Service, lifetime: Duration) -> Result<(), Error> {
    for step in SetupStep::all(&service.settings) {
        service.set_up(step, lifetime).await.map_err(|error| error.in_database(step.database))?;
    }
    Ok(())
}

async fn migrate(service: &Service, lifetime: Duration) -> Result<(), Error> {
    let settings = &service.settings;
    for database in settings.databases() {
        service.migrate(database, "outbox").await.map_err(|error| error.in_database(database))?;
    }

    // Even without a configured consumer, install the queue for those that workers or migrations declare later.
    // `possible_queues` adds the queue beside each outbox whose stream delivers into queues. `prints` means that the sink
    // is stdout.
    let mut queues = settings.queues();
    let main_has_sink = settings.stream.get(MAIN_STREAM).is_some_and(|main| !main.prints());
    if main_has_sink && queues.is_empty() {
        queues = settings.possible_queues();
    }

    for queue in queues {
        for part in ["inbox", "queue"] {
            service.migrate(queue, part).await.map_err(|error| error.in_database(queue))?;
        }
        // A MySQL dump may have left out the stored routines.
        service.restore_routines_at_start(queue).await;
        service.declare_consumers(queue, lifetime).await.map_err(|error| error.in_database(queue))?;

        if let Some(warning) = Service::waiting_workers_warning(queue).await {
            tracing::warn!("{warning}");
        }
    }
    Ok(())
}
