//! Connections to PostgreSQL, which come from the crate `postbox-postgres`, and the lock that shows a relay's presence.

pub(super) mod address;
pub(crate) mod presence;

pub(super) use postbox_postgres::internal::{
    clock, error, listener, pooler, replication, session, shared, target, values, wire,
};
