//! Tests that each event still has exactly one effect after retention periods have passed, after a restore and after a replay.

mod copies;
mod expiry;
mod ids;
mod replays;
mod year;
