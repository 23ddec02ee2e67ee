//! Collects everything that is wrong with a mapping, so that one run of `postbox check` shows all of it.

use postbox_engine::SourceError;

/// The errors in the order in which they were found. The list is never empty when it is returned as an error.
#[derive(Default)]
pub(crate) struct Problems(pub(crate) Vec<SourceError>);

impl Problems {
    /// The value, or `None` after noting the error.
    pub(super) fn keep<T>(&mut self, result: Result<T, SourceError>) -> Option<T> {
        result.map_err(|error| self.0.push(error)).ok()
    }

    /// Like `keep`, for a field that a table need not have.
    pub(super) fn field<T>(&mut self, result: Result<Option<T>, SourceError>) -> Option<T> {
        self.keep(result).flatten()
    }

    /// The value, unless a problem was noted.
    pub(super) fn or<T>(self, value: T) -> Result<T, Problems> {
        if self.0.is_empty() { Ok(value) } else { Err(self) }
    }
}

impl From<SourceError> for Problems {
    fn from(error: SourceError) -> Problems {
        Problems(vec![error])
    }
}

impl From<Problems> for SourceError {
    /// The first problem, which says how many others there are.
    fn from(Problems(mut all): Problems) -> SourceError {
        let mut first = all.remove(0);
        if !all.is_empty() {
            first.message += &format!(" (`postbox check` shows {} more)", all.len());
        }
        first
    }
}
