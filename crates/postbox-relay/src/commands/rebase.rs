//! `postbox rebase`: resumes an outbox whose cursor relays no longer trust.

use super::confirm::Confirm;
use super::output::for_each_database;
use crate::console;
use crate::failure::Failure;
use crate::service::Service;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Run it when relays refuse the outbox. Stop the relays first, and connect as the tables' owner to the database that takes
over. Applications may keep writing, and block briefly. Pending events are then published. Events that this database
records as published are not sent again. A copy for inspection needs no rebase: just start no relay on it.

Examples:
  postbox rebase
  postbox rebase --yes")]
pub(crate) struct Args {
    #[command(flatten)]
    confirm: Confirm,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    for_each_database(service, service.settings.databases(), async |database| {
        args.confirm.ask(&database.label(&format!(
            "This resumes the outbox in {}, including all unpublished events. If the original database is still running, \
             its relays publish the same events.",
            database.section.url()
        )))?;
        console::notice(&database.label(&match service.rebase(database).await? {
            None => "nothing to do: this outbox needs no rebase".into(),
            Some(pending) => format!("done: {pending} events were pending; you can start the relays"),
        }));
        Ok(())
    })
    .await
}
