//! `postbox consumers move`: previews the move, stops the consumer, and lets the operator copy its tables.

use super::Relocate;
use crate::commands::{config, progress};
use crate::console;
use crate::failure::Failure;
use crate::service::{Move, Service};
use postbox_queue::internal::Stage;
use std::collections::BTreeMap;

pub(super) async fn run(service: &Service, Relocate { name, to, change }: Relocate) -> Result<(), Failure> {
    let file = to.display().to_string();

    // These variables describe the present service. The others may have the broker's credentials.
    let is_general = |(key, _): &(String, String)| key != "DATABASE_URL" && !key.starts_with("POSTBOX_");
    let environment = BTreeMap::from_iter(config::environment()?.into_iter().filter(is_general));
    let settings = config::load(Some(&to), &environment)?;

    if settings.receive.get(&name).is_none_or(|section| section.is_fed_by_streams()) {
        let problem = format!("{file} has no table [receive.{name}] that reads a broker");
        return Err(Failure::usage(problem).remedy("add it, with the keys `from` and `topics`"));
    }
    if settings.tenants.is_some() || service.settings.tenant.is_some() {
        return Err(
            Failure::usage("a consumer cannot be moved with tenants").remedy("move each tenant's database instead")
        );
    }

    let target = Service::new(&settings);
    let to =
        target.membership(None, &[&name], crate::identity::operator(), change.why.clone()).await.map_err(|error| {
            let hint = format!("set source.url in {file}, and run `postbox setup --config {file}`");
            Failure::failed(format!("cannot use the new database: {}", error.message)).remedy(hint)
        })?;

    let mut moving = Move { name: &name, from: change.open(service, &[&name]).await?, to, file };
    let stage = Box::pin(moving.plan()).await?;

    let events = moving.from.editor.queued(&name).await?;
    let preview = match stage {
        Stage::Ahead => format!(
            "move: consumer {name} stops here, and continues in the database of {} with its queued events ({events}), its \
             inbox and its policy",
            moving.file
        ),
        Stage::Underway | Stage::Arrived => {
            format!("move: consumer {name} has left this database, and its move is finished now")
        }
    };
    if !change.is_approved(&mut moving.from, &preview).await? {
        return Ok(());
    }

    if stage == Stage::Ahead {
        moving.stop().await?;

        let stopped =
            format!("consumer {name} is paused, and no handler runs; its own tables can be copied from now on");
        change.confirm.ask(&stopped).map_err(|_| {
            Failure::failed(format!("consumer {name} is paused, and has not moved"))
                .remedy(format!("repeat the command to move it, or run `postbox resume {name}`"))
        })?;
    }

    // The servers may have closed the connections during a prompt, and the consumers may have changed.
    moving.from.editor.reconnect().await?;
    moving.to.editor.reconnect().await?;
    let stage = Box::pin(moving.plan()).await?;

    Box::pin(moving.run(stage, &mut progress::reporter("copied rows", None))).await?;
    console::notice(&format!("done: run its workers with {}, and remove the consumer from this service", moving.file));
    Ok(())
}
