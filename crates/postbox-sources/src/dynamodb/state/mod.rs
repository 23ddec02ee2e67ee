//! The state table. Its keys are the strings `pk` and `sk`, and every read is strongly consistent.
//!
//! | `pk` | `sk` | Item |
//! |---|---|---|
//! | `TABLE` | `STREAM` | The stream's `lease`, with its checkpoint |
//! | `TABLE#STREAM` | `held#ID#REPLAY` | A held `row`, with the start of its event's `copy` |
//! | `TABLE#STREAM` | `part#ID#REPLAY#N` | The rest of a large copy |
//! | `TABLE#STREAM` | `operation#N` | One batch of an admin `operation` |

pub(super) mod copy;
pub(super) mod index;
pub(super) mod lease;
pub(super) mod operation;
pub(super) mod row;
pub(super) mod store;
pub(super) mod write;
