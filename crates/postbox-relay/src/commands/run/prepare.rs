//! What `postbox run` does before the application starts: it checks the options against the configuration, migrates, and
//! declares the consumers.
//!
//! To *declare* a consumer is to store it in the database's list of consumers, the *roster*. A declaration counts as live
//! for `LIFETIME` unless it is renewed. A *subscriber* is a consumer that needs no table in the configuration file.

use super::Args;
use crate::commands::config::require_database;
use crate::commands::relay::RETRY_INTERVAL;
use crate::config::{MAIN_STREAM, ReceiveSettings, Settings};
use crate::console;
use crate::failure::Failure;
use crate::install::install_all;
use crate::service::{Error, ErrorKind, Listing, Service};
use postbox_queue::internal::advice::shell_quote;
use postbox_queue::internal::{ConsumerOptions, LIFETIME, Provenance, Roster};

/// The settings that the options ask for. Does not connect.
pub(super) fn requested(settings: &Settings, args: &Args) -> Result<Settings, Failure> {
    // `queue_beside` is `None` if the stream's database cannot hold a queue. Tenants have databases of their own.
    let can_have_queue = settings.tenants.is_some() || settings.queue_beside(MAIN_STREAM).is_some();
    // With `sink = "queue"` or without a sink, the relay can fill the queues itself, so each `--consumer` becomes a
    // subscriber.
    if settings.fills_queues(MAIN_STREAM) && can_have_queue {
        let subscriber =
            ReceiveSettings::from(ConsumerOptions::subscriber(settings.stream[MAIN_STREAM].source.clone()));
        let requested = settings.with_consumers(args.consumers.iter().map(|name| (name.clone(), subscriber.clone())));
        requested.validate()?;
        return Ok(requested);
    }

    require_database(settings)?;
    settings.require_sinks()?;

    match args.consumers.iter().find(|name| !settings.receive.contains_key(*name)) {
        None => Ok(settings.clone()),
        Some(name) => Err(Failure::usage(format!("--consumer {name}: the configuration has no such consumer"))
            .remedy(format!("add a table [receive.{name}], which says where its events come from"))),
    }
}

/// Prepares the database.
///
/// The application may depend on the tables and consumers that the options ask for, so this waits out an outage. Without
/// such options, the application starts anyway, and may even create the database.
pub(super) async fn database(settings: &Settings, args: &Args) -> Result<(), Failure> {
    // Whether a consumer comes from `--consumer`.
    let has_option = settings.receive.values().any(|consumer| consumer.provenance == Provenance::Option);
    let is_required = args.setup || has_option;

    loop {
        match Box::pin(attempt(settings, args)).await {
            Ok(()) => return Ok(()),
            // The relay meets the same problem, and logs it.
            Err(error) if !is_required && error.kind != ErrorKind::Invalid => return Ok(()),
            Err(error) if error.kind == ErrorKind::OutdatedQueue => {
                tracing::warn!(%error, "the application starts once the queue is migrated");
            }
            Err(error) if error.kind != ErrorKind::Unavailable => return Err(error.into()),
            Err(error) => tracing::warn!(%error, "source unavailable; the application starts once it is back"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn attempt(settings: &Settings, args: &Args) -> Result<(), Error> {
    let service = Service::new(settings);
    let has_tenants = settings.tenants.is_some();
    // No sink is configured. If the stream has had one before, that sink would now miss events.
    if settings.feeds_subscribers() && !has_tenants {
        service.require_stream_without_sink().await?;
    }
    Box::pin(service.require_served_subscribers()).await?;

    // Read the roster before declaring, to tell which consumers are new. It only serves the notes below, so an error is
    // ignored.
    let earlier = service.roster().await.unwrap_or_default();
    if args.setup {
        // A tenant that cannot be migrated must not keep the application from serving the others.
        install_all(settings, LIFETIME).await?;
    } else if !has_tenants {
        declare(settings).await?;
    } else if !settings.receive.is_empty() {
        // The relay reports a tenant that fails, and declares its consumers later.
        for tenant in Listing::new(settings)?.read().await? {
            drop(async { declare(tenant.settings()?).await }.await);
        }
    }

    service.warn_of_missing_commit_order().await;
    note_late_consumers(settings, &earlier);
    for advice in service.unserved_subscribers(&earlier).await {
        console::warning(&advice.to_string());
    }
    Ok(())
}

async fn declare(settings: &Settings) -> Result<(), Error> {
    let service = Service::new(settings);
    for queue in settings.queues() {
        service.declare_consumers(queue, LIFETIME).await?;
    }
    Ok(())
}

/// Warns about each consumer that subscribes after others, because only the first consumers get the events that were
/// waiting. A new name may also mean that an old consumer was renamed.
fn note_late_consumers(settings: &Settings, earlier: &Roster) {
    if earlier.consumers.is_empty() {
        return;
    }

    for (name, consumer) in settings.consumers_fed_by(MAIN_STREAM) {
        // A consumer that was removed counts as new, but the old name of a renamed one does not.
        let is_new = earlier.get(name).is_none_or(|stored| stored.is_retired() && stored.renamed_to.is_none());
        // `earlier` is the roster of the stream's own database, so a consumer in another database would always look new.
        if is_new && consumer.source == settings.stream[MAIN_STREAM].source {
            let quoted = shell_quote(name);
            console::warning(&format!(
                "consumer {name} subscribes now, and lacks the events that other consumers have already received; hint: \
                 if it had another name, run `postbox consumers rename OLD {quoted}`; only if it is new and needs them, run \
                 `postbox consumers backfill {quoted} --since 7d`"
            ));
        }
    }
}
