//! The sinks that `postbox init` supports. Each has one data module that defines a [`Starter`].
//!
//! To add a sink, write its module and list it in [`ALL`].

mod definition;
mod kafka;
mod webhook;

use clap::builder::PossibleValue;
pub(super) use definition::{Readme, SourceFile, Starter, example_file};

/// The values of `--broker`. The first is the default.
pub(super) const ALL: &[&Starter] = &[&kafka::STARTER, &webhook::STARTER];

impl clap::ValueEnum for &'static Starter {
    fn value_variants<'a>() -> &'a [Self] {
        ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name).help(self.help))
    }
}
