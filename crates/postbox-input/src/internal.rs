//! Items for sibling postbox crates only. This module is outside the compatibility promise: any release may change or
//! remove its items, which is why the crates depend on each other's exact version.

#[allow(missing_docs, reason = "the variants are the products' names")]
pub mod scheme;
