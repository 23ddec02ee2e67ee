//! Tests installations and services that share one schema, while some of them leave a configuration key unset.

mod mysql;
mod retention;
