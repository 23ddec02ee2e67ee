//! The level of a line of `postbox check`. Sources and sinks both report such lines, so the type is defined below both.

/// How serious the result of one check is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// The check passed, or the line is a note.
    Passed,
    /// Something needs attention, but `postbox check` still succeeds.
    Warning,
    /// A problem that makes `postbox check` fail.
    Failed,
}
