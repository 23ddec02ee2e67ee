//! The values of `--order` and `--language`.

/// What happens to an aggregate's later events when one event is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Order {
    /// Later events wait, so consumers never see a gap
    Strict,
    /// Later events continue, so a dead event never blocks its aggregate
    Relaxed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Language {
    Go,
    Java,
    Python,
    Rust,
    Typescript,
}
