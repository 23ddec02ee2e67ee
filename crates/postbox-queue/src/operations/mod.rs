//! What an operator does with consumers and their events.
//!
//! - `status`, `counts`, `trace`, `monitoring` and `checks` only read. `problems` and `repeats` say what to warn of.
//! - `admin` serves the commands for events. `resolve` retries and discards events, `correction` retries one with another
//!   payload, `erase` erases them, and `pause` pauses a consumer.
//! - `editor` adds and removes consumers, `lists` changes their types and topics, and `backfill` delivers older events.
//!   `membership` has the SQL for the first two, and `placement` that for a backfill. A `rebuild` repeats applied events.
//! - `rename` decides whether a consumer can be renamed or split, `split` has the rules that only a split has, and `merge` has
//!   the SQL.
//! - `relocation` moves a consumer to another database, to which `transfer` copies its rows.

pub(crate) mod admin;
pub(crate) mod backfill;
pub(crate) mod checks;
pub(crate) mod correction;
pub(crate) mod counts;
pub(crate) mod editor;
pub(crate) mod erase;
pub(crate) mod lists;
pub(crate) mod membership;
pub(crate) mod merge;
pub(crate) mod monitoring;
pub(crate) mod pause;
pub(crate) mod placement;
pub(crate) mod problems;
pub(crate) mod rebuild;
pub(crate) mod relocation;
pub(crate) mod rename;
pub(crate) mod repeats;
pub(crate) mod resolve;
pub(crate) mod split;
pub(crate) mod status;
pub(crate) mod trace;
pub(crate) mod transfer;
