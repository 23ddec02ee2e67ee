//! Items for sibling postbox crates only. This module is outside the compatibility promise: any release may change or
//! remove its items, which is why the crates depend on each other's exact version.

#[cfg(feature = "json-schema")]
pub mod json_schema {
    pub use crate::json_schema::*;
}

pub mod rfc3339 {
    pub use crate::rfc3339::*;
}

pub mod scheme {
    pub use crate::scheme::*;
}
