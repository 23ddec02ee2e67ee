//! Items for sibling postbox crates only. This module is outside the compatibility promise: any release may change or
//! remove its items, which is why the crates depend on each other's exact version.

pub use crate::admin::inbox::{Inbox, InboxUse};
pub use crate::registry::dialect::{Dialect, MigrateRequest, Unsupported};
pub use crate::registry::{OwnOutbox, SourceOptions, open_inbox, separate_databases};
pub use postbox_db::internal::admin::DueTimes;
pub use postbox_db::internal::admin::destinations::StoredDestinations;
pub use postbox_db::internal::admin::leases::{HeldLease, LeaseReport, Takeover};
pub use postbox_db::internal::admin::scan::{NOT_REPLAYABLE, Scanned, Visit};
pub use postbox_db::internal::retention::DEFAULT as DEFAULT_RETENTION;

pub mod capture {
    pub use crate::shared::capture::*;
}

#[cfg(feature = "postgres")]
pub mod commit_order {
    pub use postbox_db::internal::postgres::commit_order::{CommitOrder, read, script, store};
}

#[cfg(feature = "postgres")]
pub mod connection_limit {
    pub use postbox_db::internal::connection_limit::*;
}

#[cfg(feature = "postgres")]
pub mod copies {
    pub use crate::admin::copies::{Inherited, RESET_SELECTION, Reset};
    pub use crate::outbox::postgres::state::identity::is_copy as is_postgres_copy;
    pub use postbox_db::internal::admin::COPY_HINT;

    #[cfg(feature = "sqlite")]
    pub mod sqlite {
        pub use crate::outbox::sqlite::admin::copies::{inherited, reset};
    }
}

pub mod erasure {
    pub use postbox_db::internal::admin::erasure::*;
}

pub mod lease {
    pub use crate::shared::lease::*;
}

#[cfg(feature = "postgres")]
pub mod login {
    pub use postbox_auth::internal::login::{Login, Method, PasswordCommand};
}

pub mod mongodb {
    pub use crate::config::mongodb::*;
}

#[cfg(feature = "postgres")]
pub mod objects {
    pub use crate::outbox::objects::*;
}

#[cfg(all(feature = "postgres", feature = "sqlite"))]
pub mod service_tables {
    pub use crate::outbox::sqlite::service_tables::{expire, overdue};
}

#[cfg(feature = "postgres")]
pub mod tenants {
    pub use crate::tenants::*;
}
