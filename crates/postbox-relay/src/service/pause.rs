//! Pauses and resumes a stream.

use super::error::Error;
use super::sources::Service;
use postbox_sources::admin::PauseChange;

impl Service {
    /// Returns the id of the record in the log of admin operations, or `None` if the stream was in that state already.
    pub(crate) async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, Error> {
        if change.stream.contains('\0') {
            return Err(Error::invalid(
                "the stream's name contains a NUL character",
                "`postbox status` lists the streams",
            ));
        }
        Ok(self.admin(self.database_of_stream(&change.stream).await?)?.set_paused(change).await?)
    }

    /// The named stream, or else the only configured one.
    pub(crate) fn stream_name<'a>(&'a self, name: Option<&'a str>) -> Result<&'a str, Error> {
        let all = Vec::from_iter(self.settings.stream.keys().map(String::as_str));
        match (name, &all[..]) {
            (Some(name), _) | (None, &[name]) => Ok(name),
            _ => {
                Err(Error::invalid("the configuration has several streams", format!("name one of {}", all.join(", "))))
            }
        }
    }
}
