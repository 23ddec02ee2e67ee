//! `postbox repair`: recreates dropped tables, and undoes changes that would make relays skip events.

use crate::cli::YesArgs;
use crate::commands::{agreed, ask};
use crate::config::Config;
use crate::failure::Failure;
use crate::{database, screen};

pub(crate) async fn run(config: &Config, args: YesArgs) -> Result<(), Failure> {
    let (_, failed) = ask(database::all(config), async |database, admin| {
        let url = database.section.url();
        let notice =
            format!("This repairs the tables in {url}. Writers wait meanwhile. Dropped tables come back empty.");
        agreed(&database.says(&notice), args)?;
        let changes = admin.repair().await?;
        let summary = if changes.is_empty() { "nothing to repair" } else { "repaired; next: postbox check" };
        for line in changes.iter().map(String::as_str).chain([summary]) {
            screen::tell(&database.says(line));
        }
        Ok(())
    })
    .await;
    failed
}
