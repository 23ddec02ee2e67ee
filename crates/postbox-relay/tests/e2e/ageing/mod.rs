//! One effect per event after time has passed, after a restore and after a replay.

mod copies;
mod expiry;
mod ids;
mod replays;
mod year;
