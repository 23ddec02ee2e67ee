//! The enum API of release 0.1.0. Programs match these enums exhaustively, so a new source gets no variant here.

pub(crate) mod admin;
pub(crate) mod open;
pub(crate) mod source;
