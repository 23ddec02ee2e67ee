//! Rules and formats that several databases share.

#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(crate) mod archive;
pub(crate) mod crashes;
pub(crate) mod ledger;
pub(crate) mod orphans;
pub(crate) mod size_limit;
