//! Installations and services that meet in one schema, because a key is unset.

mod mysql;
mod retention;
