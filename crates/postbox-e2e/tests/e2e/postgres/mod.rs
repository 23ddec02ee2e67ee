//! postbox's own outbox on PostgreSQL: logins, outages, failovers, moves, shards and takeovers.

#[cfg(feature = "server-tests")]
mod adversarial;
#[cfg(feature = "server-tests")]
mod altered;
#[cfg(feature = "server-tests")]
mod failover;
#[cfg(feature = "server-tests")]
mod like_psql;
#[cfg(feature = "server-tests")]
mod moves;
#[cfg(feature = "server-tests")]
mod outages;
mod server;
#[cfg(feature = "server-tests")]
mod shards;
#[cfg(feature = "server-tests")]
mod takeover;
