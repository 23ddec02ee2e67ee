//! Installing, repairing and restoring postbox's tables.

#[cfg(feature = "server-tests")]
mod backups_full_tier;
#[cfg(feature = "server-tests")]
mod damage;
mod dropped;
#[cfg(feature = "server-tests")]
mod migrate_script;
