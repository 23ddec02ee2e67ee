//! The sources against real databases.

#![allow(clippy::unwrap_used)] // in a test it is the report
#![cfg_attr(
    not(feature = "server-tests"),
    allow(dead_code, unused_imports, unused_macros, reason = "the server tests use them")
)]

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use std::io::{Read, Write};
use std::time::Duration;

mod admin_operations;
mod crashes;
#[cfg(feature = "sqlite")]
mod sqlite;

#[cfg(feature = "postgres-tests")]
mod postgres;

#[cfg(feature = "server-tests")]
mod change_log;
#[cfg(feature = "server-tests")]
mod dynamodb;
#[cfg(feature = "server-tests")]
mod mongodb;
#[cfg(feature = "server-tests")]
mod table;

/// Outlasts every deadline, so that it never expires by accident on a busy machine.
const LONG_LEASE: Duration = Duration::from_secs(600);

/// All that is in an archive: each event beside its file's name.
fn archived(folder: &std::path::Path) -> Vec<(String, serde_json::Value)> {
    let mut all = Vec::new();
    let files = std::fs::read_dir(folder).unwrap().flat_map(|month| std::fs::read_dir(month.unwrap().path()).unwrap());
    for path in files.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|end| end == "gz")) {
        let mut text = String::new();
        GzDecoder::new(std::fs::File::open(&path).unwrap()).read_to_string(&mut text).unwrap();
        let name = path.strip_prefix(folder).unwrap().display().to_string();
        all.extend(text.lines().map(|line| (name.clone(), serde_json::from_str(line).unwrap())));
    }
    all
}

/// Leaves an event beside this file whose number another one got when a backup was put back.
fn before_a_restore(file: &std::path::Path) {
    let events = archived(file.parent().unwrap().parent().unwrap()).into_iter().map(|(_, event)| event);
    let mut event = events.into_iter().find(|event| event["event_type"] == "moved" && event["id"] != 1).unwrap();
    event["event_id"] = "01a2836a-0000-7000-8000-000000000000".into();
    let long_ago = (1_769_000_000_000_i64.into(), "2026-01-20T00:00:00+00:00".into());
    event["created_at"] = if event["created_at"].is_i64() { long_ago.0 } else { long_ago.1 };
    let other = std::fs::File::create(file.display().to_string().replace(".jsonl", "-3.jsonl")).unwrap();
    let mut lines = GzEncoder::new(other, Compression::fast());
    lines.write_all(format!("{event}\n").as_bytes()).unwrap();
    lines.finish().unwrap();
}

/// Two crates that do not know each other: what is refused at the write is what the relay cannot send.
#[test]
fn the_names_refused_at_the_write_are_those_that_the_relay_writes() {
    assert_eq!(postbox::HEADERS_RESERVED, postbox_engine::Headers::OWN);
}
