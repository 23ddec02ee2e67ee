//! Items for sibling postbox crates only. This module is outside the compatibility promise: any release may change or
//! remove its items, which is why the crates depend on each other's exact version.

pub use crate::search::{ExpectedEvent, Expiry, Search};

pub mod receive {
    pub use crate::receive::*;
}

pub mod schemas {
    pub use crate::schemas::{Decoded, Decoder, ID_HEADER, RegistryOptions, StreamSchemas, Topics};
}
