//! The data that a sink contributes to a generated project.

use crate::commands::init::choices::{Language, Order};

/// A file's path in the project, and its contents before word substitution.
pub(crate) type SourceFile = (&'static str, &'static str);

/// Embeds `examples/$folder/$name` as a [`SourceFile`].
macro_rules! example_file {
    ($folder:literal, $name:literal) => {
        ($name, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/", $folder, "/", $name)))
    };
}
pub(crate) use example_file;

/// Everything in a generated project that depends on the sink.
#[derive(Debug)]
pub(crate) struct Starter {
    /// The value of `--broker`, and of `sink` in the configuration.
    pub(crate) name: &'static str,
    /// Describes that value in `--help`.
    pub(crate) help: &'static str,
    /// A command line for the examples in `--help`.
    pub(crate) help_example: &'static str,
    /// The body of the table `[stream.main.NAME]`.
    pub(crate) configuration: &'static str,
    pub(crate) secrets: &'static [Secret],
    pub(crate) consumer: Consumer,
    pub(crate) readme: Readme,
    pub(crate) design: Design,
}

/// A generated file that only its owner can read, and that Git ignores.
#[derive(Debug)]
pub(crate) struct Secret {
    pub(crate) file: &'static str,
    pub(crate) generate: fn() -> std::io::Result<String>,
}

/// The code that receives events from the sink.
#[derive(Debug)]
pub(crate) struct Consumer {
    /// The consumer's source file. In Rust, this file is the whole service.
    pub(crate) file: fn(Language) -> SourceFile,
    /// Languages whose example service imports this consumer. There, the chosen sink's name replaces this sink's name.
    pub(crate) imported_by: &'static [Language],
    /// Replacements in the file for `--order strict`, as (old, new).
    pub(crate) strict_edits: &'static [(&'static str, &'static str)],
    /// Lowercase text that identifies this consumer's lines in the examples' manifests. Other sinks omit those lines.
    pub(crate) dependency_marker: &'static str,
    /// Lines to add to `[dependencies]` in Cargo.toml. `{crates}` is the path of postbox's crates.
    pub(crate) rust_dependencies: &'static str,
}

/// The sink's parts of README.md.
#[derive(Debug)]
pub(crate) struct Readme {
    /// What the reader must know or prepare first. `{aggregates}` is the list of aggregate types.
    pub(crate) prerequisites: &'static str,
    /// Shell lines that export the consumer's environment variables.
    pub(crate) exports: &'static str,
    /// Whether `postbox check` can reach the destination before the service starts.
    pub(crate) can_check_first: bool,
}

/// The sink's parts of DESIGN.md.
#[derive(Debug)]
pub(crate) struct Design {
    /// Completes "The relay delivers the event to".
    pub(crate) destination: &'static str,
    /// For a sink that limits throughput before the database does: discusses the given peak events per second.
    pub(crate) bottleneck: Option<fn(u32) -> String>,
    /// How the sink preserves order. `{aggregate}` is the service's aggregate type.
    pub(crate) ordering: &'static str,
    /// What happens when the consumer's handler fails.
    pub(crate) consumer_failure: fn(Language, Order) -> &'static str,
    /// What deduplication requires of the destination, if anything.
    pub(crate) deduplication: Option<&'static str>,
    /// How the backlog drains after an outage.
    pub(crate) catch_up: &'static str,
}
