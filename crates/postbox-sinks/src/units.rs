//! Parses and formats the durations ("30s") and sizes ("16MB") used throughout the configuration.

pub use postbox_input::de::{duration, size};
pub use postbox_input::units::{show_duration, show_size};
