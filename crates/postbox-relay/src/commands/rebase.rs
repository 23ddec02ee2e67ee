//! `postbox rebase`: resumes an outbox whose cursor relays no longer trust.
//!
//! The cursor is the relays' saved position in the outbox. After a restore or a copy of the database it may be
//! wrong, so relays and workers wait until a rebase resets it. Held events are those that the relay has put aside, such
//! as failed ones.

use super::confirm::Confirm;
use super::output::for_each_database;
use crate::config::Database;
use crate::console;
use crate::failure::Failure;
use crate::service::Service;

const COPY_NOTICE: &str = "Its timers and queued events run too. If the original database is still running, its relays \
     publish the same events. For a staging copy, run `postbox reset-copy DATABASE` instead, which deletes them.";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Run it when relays refuse the outbox. Stop the relays first, and connect as the tables' owner to the database that takes
over. Applications may keep writing, and block briefly. Pending events are then published. Events that this database
records as published are not sent again. The database's workers, which have waited too, continue.

For a staging copy, run `postbox reset-copy` instead. A copy that you only inspect needs neither.

On an existing table or event store whose keys have started over, it restarts the streams at the first pending row. It
forgets their held events, whose keys now belong to other rows, and gives that table's derived event ids a new
namespace. On the WAL source, it changes that namespace, and sends the rows with reused keys again. These sources notice
a restored database by themselves, except for a disk snapshot: run it after restoring one, before any relay starts.

After logical replication, it also sets the sequences of a queue and of the audit trail.

Examples:
  postbox rebase
  postbox rebase --yes")]
pub(crate) struct Args {
    #[command(flatten)]
    confirm: Confirm,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    for_each_database(service, service.settings.schemas(), async |database| {
        let url = database.section.url();

        // The workers may wait for an outbox in their database that this configuration does not read.
        if service.waits_for_unread_outbox(database).await {
            let notice = format!("This resumes the outbox in {url}, for which the workers wait. {COPY_NOTICE}");
            args.confirm.ask(&database.label(&notice))?;
            service.rebase_unread_outbox(database).await?;
        }

        // This entry stands for a consumer's queue, which has no cursor to reset.
        if database.is_queue {
            args.confirm.ask(&database.label(&format!("This sets the queue's sequences in {url}.")))?;
            advance_sequences(service, database).await?;
            console::notice(&database.label("done"));
            return Ok(());
        }

        // The other sources read the application's tables, and can derive an event's id from its row's key. A reused key
        // needs a new id, or consumers would drop the event as a duplicate.
        let consequence = if database.is_own_outbox() {
            COPY_NOTICE
        } else {
            "If the table's keys have started over, a polling source forgets its held events, and that table's derived \
             event ids change. Other tables keep theirs."
        };
        let notice = format!("This resumes the outbox in {url}, including all unpublished events. {consequence}");
        args.confirm.ask(&database.label(&notice))?;

        let summary = match service.rebase(database).await? {
            None => "nothing to do: this outbox needs no rebase".to_owned(),
            Some(pending) => format!("done: {pending} events were pending; you can start the relays"),
        };
        console::notice(&database.label(&summary));
        advance_sequences(service, database).await
    })
    .await
}

/// Sets the sequences of the queue and the audit trail, which logical replication does not copy.
async fn advance_sequences(service: &Service, database: Database<'_>) -> Result<(), Failure> {
    for change in service.advance_sequences(database).await? {
        console::notice(&database.label(&change));
    }
    Ok(())
}
