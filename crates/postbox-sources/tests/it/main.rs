//! Integration tests of the sources against real databases, with helpers for archive folders.

#![allow(clippy::unwrap_used)] // a panic is how a test reports a failure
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

/// Returns every archived event, each with the path of its file relative to `folder`.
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

/// Adds an archive file beside `file`, with an event whose id another event has reused after a restore from a backup.
fn archive_event_with_reused_id(file: &std::path::Path) {
    let events = archived(file.parent().unwrap().parent().unwrap()).into_iter().map(|(_, event)| event);
    let mut event = events.into_iter().find(|event| event["event_type"] == "moved" && event["id"] != 1).unwrap();
    event["event_id"] = "01a2836a-0000-7000-8000-000000000000".into();
    event["created_at"] =
        if event["created_at"].is_i64() { 1_769_000_000_000_i64.into() } else { "2026-01-20T00:00:00+00:00".into() };

    let other = std::fs::File::create(file.display().to_string().replace(".jsonl", "-3.jsonl")).unwrap();
    let mut lines = GzEncoder::new(other, Compression::fast());
    lines.write_all(format!("{event}\n").as_bytes()).unwrap();
    lines.finish().unwrap();
}

/// The writer library and the engine do not depend on each other, so each has its own list of reserved headers.
#[test]
fn writers_and_the_relay_reserve_the_same_headers() {
    assert_eq!(postbox::HEADERS_RESERVED, postbox_engine::Headers::OWN);
}
