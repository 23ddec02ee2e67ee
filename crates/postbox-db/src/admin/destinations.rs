//! The document in which a stream remembers its sinks and routes. To a source, it is a few kilobytes of ASCII text at most,
//! which disappear when the stream is retired.

/// The result of reading a stream's document.
#[derive(Clone, Debug)]
pub enum StoredDestinations {
    /// The stream does not exist yet, or the source stores no such document.
    Absent,
    /// The text is empty until a relay has written it.
    Found(String),
}
