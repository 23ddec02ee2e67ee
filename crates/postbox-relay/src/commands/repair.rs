//! `postbox repair`: recreates dropped tables, and undoes changes that would make relays skip events.

use super::confirm::Confirm;
use super::output::for_each_database;
use crate::console;
use crate::failure::Failure;
use crate::service::Service;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Run it as the tables' owner when a relay or `postbox check` asks for it. It restores partitions, column defaults and the
id sequence, and renumbers pending events whose ids were used before. It never deletes an event. Running relays resume
by themselves. A recreated table is empty and has no grants: apply `postbox migrate --print --roles WRITER,RELAY` again.
To send a dead event again, use `postbox events retry` instead.

Examples:
  postbox repair
  postbox repair --yes")]
pub(crate) struct Args {
    #[command(flatten)]
    confirm: Confirm,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    // The repair logs warnings such as a lost grant, which the operator must see whatever `RUST_LOG` says.
    console::print_schema_warnings();

    // `schemas` lists each source once, even if it has both an outbox and a queue.
    for_each_database(service, service.settings.schemas(), async |database| {
        let url = database.section.url();
        let notice =
            format!("This repairs the tables in {url}. Writers wait meanwhile. Dropped tables come back empty.");
        args.confirm.ask(&database.label(&notice))?;

        let changes = service.repair(database).await?;
        let summary = if changes.is_empty() { "nothing to repair" } else { "repaired; next: postbox check" };
        for line in changes.iter().map(String::as_str).chain([summary]) {
            console::notice(&database.label(line));
        }
        Ok(())
    })
    .await
}
