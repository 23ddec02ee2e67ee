//! MySQL and MariaDB: connections, migrations and writing to the outbox. Without the Cargo feature `mysql`, only the
//! migration [`script`] for the server's command-line client is available.

#[cfg(feature = "mysql")]
mod catalog;
mod claims;
#[cfg(feature = "mysql")]
mod definers;
#[cfg(feature = "mysql")]
mod error;
mod foreign_routines;
pub mod grants;
#[cfg(feature = "mysql")]
pub mod inventory;
#[cfg(feature = "mysql")]
pub mod migrate;
#[cfg(feature = "mysql")]
mod options;
#[cfg(feature = "mysql")]
mod ownership;
#[cfg(feature = "mysql")]
pub mod publish;
#[cfg(feature = "mysql")]
mod queue_lock;
#[cfg(feature = "mysql")]
mod replacement;
pub mod script;
#[cfg(feature = "mysql")]
mod target;
#[cfg(test)]
#[cfg(feature = "server-tests")]
mod tests;

pub use crate::names::quote_mysql as quote;
pub use foreign_routines::foreign_routines_sql;
#[cfg(feature = "postgres")]
pub(crate) use script::checksum;
pub use script::script;
#[cfg(feature = "mysql")]
pub use {error::failed, migrate::migrate, publish::publish, target::Target};
