//! Keeps tests apart that run in different processes and share a server or a folder.

use crate::services::cache;
use std::fs::File;
use uuid::Uuid;

/// Appends an underscore and twelve random hexadecimal digits, for the name of a topic, a database or a user.
pub fn unique_name(prefix: &str) -> String {
    format!("{prefix}_{}", &Uuid::now_v7().simple().to_string()[20..])
}

/// Blocks until no other thread or process holds the lock with this name, and holds it until the result is dropped.
///
/// # Panics
/// If the lock file cannot be created.
#[must_use]
pub fn lock(name: &str) -> File {
    cache::lock(name).expect("cannot take a file lock")
}
