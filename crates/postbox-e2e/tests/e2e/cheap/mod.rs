//! Tests of what postbox costs its database, counted in rows, buffers, connections and locks.

mod connections;
mod costs;
mod dumps;
mod growth;
mod lone_events;
mod plans;
mod statistics;
