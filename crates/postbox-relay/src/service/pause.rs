//! Pauses and resumes a stream or a consumer, and chooses one for commands that were given no name.

use super::error::Error;
use super::sources::Service;
use postbox_sources::admin::{Pause, PauseChange};

impl Service {
    /// Returns the id of the record in the log of admin operations, or `None` if the stream was in that state already.
    pub(crate) async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, Error> {
        // PostgreSQL's text cannot contain NUL, so such a name would fail as a database error instead of as invalid input.
        if change.stream.contains('\0') {
            return Err(Error::invalid(
                "the stream's name contains a NUL character",
                "`postbox status` lists the streams",
            ));
        }

        let database = self.database_of_stream(&change.stream).await?;
        Ok(self.admin(database)?.set_paused(change).await?)
    }

    /// The pause that was in force already, if a request to pause has therefore got no `record`.
    pub(crate) async fn earlier_pause(
        &self,
        change: &PauseChange,
        record: Option<i64>,
    ) -> Result<Option<Pause>, Error> {
        if !change.pauses || record.is_some() {
            return Ok(None);
        }

        let pauses = self.admin(self.database_of_stream(&change.stream).await?)?.pauses().await?;
        Ok(pauses.into_iter().find(|pause| pause.stream == change.stream))
    }

    /// The named stream, or else the only configured one.
    pub(crate) fn stream_name<'a>(&'a self, name: Option<&'a str>) -> Result<&'a str, Error> {
        named_or_only(name, self.settings.stream.keys(), "streams")
    }

    /// Like [`Service::stream_name`], among streams and consumers.
    pub(crate) fn pausable_name<'a>(&'a self, name: Option<&'a str>) -> Result<&'a str, Error> {
        let kinds = if self.settings.receive.is_empty() { "streams" } else { "streams or consumers" };
        named_or_only(name, self.settings.stream.keys().chain(self.settings.receive.keys()), kinds)
    }
}

fn named_or_only<'a>(
    name: Option<&'a str>,
    all: impl Iterator<Item = &'a String>,
    kinds: &str,
) -> Result<&'a str, Error> {
    let all = Vec::from_iter(all.map(String::as_str));
    match (name, &all[..]) {
        (Some(name), _) | (None, &[name]) => Ok(name),
        (None, []) => {
            Err(Error::invalid("the configuration has no stream", "add the publisher's database and [stream.main]"))
        }
        _ => Err(Error::invalid(
            format!("the configuration has several {kinds}"),
            format!("name one of {}", all.join(", ")),
        )),
    }
}
