//! Items for sibling postbox crates only. This module is outside the compatibility promise: any release may change or
//! remove its items, which is why the crates depend on each other's exact version.

pub mod receive;
mod search;

/// The schema registry.
pub mod schemas {
    pub use crate::schemas::{Decoded, Decoder, ID_HEADER, RegistryOptions, StreamSchemas, Topics};
}

pub use search::{Expiry, Search, Sought};
