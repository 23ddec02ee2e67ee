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

On an existing table or event store whose keys have started over, it restarts the streams at the first pending row. It
forgets their held events, whose keys now belong to other rows, and gives derived event ids a new namespace. On the
WAL source, it changes that namespace, and sends the rows with reused keys again.

Examples:
  postbox rebase
  postbox rebase --yes")]
pub(crate) struct Args {
    #[command(flatten)]
    confirm: Confirm,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    for_each_database(service, service.settings.databases(), async |database| {
        let consequence = if database.is_log() {
            "If the original database is still running, its relays publish the same events."
        } else {
            "If the table's keys have started over, it also changes the derived event ids, and a polling source forgets its held events."
        };
        args.confirm.ask(&database.label(&format!(
            "This resumes the outbox in {}, including all unpublished events. {consequence}",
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
