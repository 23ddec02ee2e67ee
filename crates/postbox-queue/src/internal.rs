//! Items for sibling postbox crates only. This module is outside the compatibility promise: any release may change or
//! remove its items, which is why the crates depend on each other's exact version.

pub use crate::database::link::Link;
pub use crate::database::queue::Queue;
pub use crate::database::version::is_outdated_queue;
pub use crate::error::RequestError;
pub use crate::operations::backfill::{BackfillPlan, BackfillRequest};
pub use crate::operations::editor::{COMMAND_PAUSE_REASON, RosterEditor, TakeBackPlan};
pub use crate::operations::lists::Lists;
pub use crate::operations::relocation::{Relocation, Stage, wait_until_delivered};
pub use crate::operations::rename::{RenamePlan, RenameRequest};
pub use crate::operations::status::{ConsumerStatus, HandlerPause};
pub use crate::receive::broker::health::ReceiverProblem;
pub use crate::receive::broker::receiver::{Receiver, ReceiverOptions};
pub use crate::receive::direct::history::{History, keeps_ids};
pub use crate::receive::direct::queue_sink;
pub use crate::receive::direct::upkeep::Upkeep;
pub use crate::receive::options::{Begin, ConsumerOptions, Field, Provenance, looks_like_pattern};
pub use crate::receive::queues::{LIFETIME, Queues, QueuesOptions, TENANT_LIFETIME};
pub use crate::receive::stream::{Outbox, StreamOptions};
pub use crate::receive::targets::{Target, targets};
pub use crate::roster::additions::Additions;
pub use crate::roster::answers::Answers;
pub use crate::roster::consumer::{MAIN_STREAM, StoredConsumer, topic_matches};
pub use crate::roster::declaration::{Declaration, DeclarerKind, Options};
pub use crate::roster::heartbeats::SILENCE_MAX;
pub use crate::roster::list::Roster;
pub use crate::roster::write::OwnDeclaration;
pub use crate::store::event::REUSED_ID;
pub use crate::store::topics::Seek;
pub use crate::store::writer::Writer;
pub use crate::workers::{Running, Work, WorkerStatus};

pub mod advice {
    pub use crate::receive::advice::*;
}

pub mod expiry {
    pub use crate::expiry::*;
}
