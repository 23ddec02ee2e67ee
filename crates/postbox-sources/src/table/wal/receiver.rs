//! Follows the replication stream, and collects the stream's changes into a batch of bounded size.

use super::Context;
use super::copies::Copies;
use super::decode::{Change, Content, Decoder};
use super::pgoutput::{self, EncodedRelation, Output, Relation};
use super::position::{Lsn, Position};
use super::tracker::{Origin, Tracker};
use bytes::Bytes;
use postbox_engine::{ClaimLimit, SourceError, SourceErrorKind};
use postbox_postgres::internal::replication::{Received, Replication};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// A change that was sent this long after its commit, in microseconds, is part of a backlog.
const BACKLOG_AGE: i64 = 100_000;
/// The server sends each change by itself. In a backlog, this pause between reads lets many arrive together.
const BACKLOG_PAUSE: Duration = Duration::from_millis(5);
/// In a backlog, a batch waits this long to fill up.
const BACKLOG_LINGER: Duration = Duration::from_millis(20);
/// A smaller change is copied out of the receive buffer, so that a few events cannot keep many buffers in memory.
const SHARED_BYTES_MIN: usize = 64 << 10;

pub(super) struct Receiver {
    context: Arc<Context>,
    replication: Replication,
    pub(super) decoder: Decoder,
    pub(super) tracker: Tracker,
    /// Each announced relation by its id, with the position before which its inserts are events.
    relations: HashMap<u32, (Arc<Relation>, Lsn)>,
    transaction: Option<Transaction>,
    /// The position after the batch.
    pub(super) position: Position,
    pub(super) batch: Vec<Change>,
    batch_bytes: usize,
    limit: ClaimLimit,
    /// When the batch should be handed out, even if it is not full.
    pub(super) ready_at: Option<Instant>,
    next_read_at: Option<Instant>,
    /// The publication did not exist at `position`, so the slot cannot be read any further.
    pub(super) is_stuck: bool,
    has_warned: bool,
    /// The server repeats a warning for as long as its cause lasts.
    last_warning: String,
}

struct Transaction {
    commit: Lsn,
    committed_at: i64,
    xid: u32,
    changes: u64,
}

impl Receiver {
    pub(super) fn new(
        context: Arc<Context>,
        (replication, decoder, tracker): (Replication, Decoder, Tracker),
        position: Position,
        limit: ClaimLimit,
    ) -> Receiver {
        Receiver {
            context,
            replication,
            decoder,
            tracker,
            relations: HashMap::new(),
            transaction: None,
            position,
            batch: Vec::new(),
            batch_bytes: 0,
            limit,
            ready_at: None,
            next_read_at: None,
            is_stuck: false,
            has_warned: false,
            last_warning: String::new(),
        }
    }

    /// Whether nothing more can be received until the batch is taken.
    pub(super) fn is_full(&self) -> bool {
        self.is_stuck || self.batch.len() >= self.limit.events_max || self.batch_bytes >= self.limit.bytes_max
    }

    pub(super) fn take(&mut self) -> Vec<Change> {
        (self.batch_bytes, self.ready_at) = (0, None);
        std::mem::take(&mut self.batch)
    }

    /// Waits until there is something to process. Cancel-safe.
    pub(super) async fn wait(&mut self) -> Result<(), SourceError> {
        if let Some(at) = self.next_read_at {
            sleep_until(at).await;
            self.next_read_at = None;
        }
        self.replication.fill().await
    }

    /// Processes the messages that have arrived, until the batch is full. Not cancel-safe.
    pub(super) async fn process(&mut self) -> Result<(), SourceError> {
        let before = self.batch.len();
        while !self.is_full() {
            match self.replication.buffered()? {
                None => break,
                Some(Received::PublicationMissing) => self.is_stuck = true,
                Some(Received::Warning(warning)) if warning == self.last_warning => {}
                Some(Received::Warning(warning)) => {
                    tracing::warn!(stream = %self.context.config.stream, warning, "PostgreSQL sent a warning");
                    self.last_warning = warning;
                }
                Some(Received::Keepalive(lsn)) if self.transaction.is_none() => self.position.advance(Lsn(lsn)),
                Some(Received::Keepalive(_)) => {}
                Some(Received::Data { sent_at, body }) => match pgoutput::parse(body).ok_or_else(malformed)? {
                    Output::Relation { id, relation } => Box::pin(self.recognize(id, relation)).await?,
                    output => self.apply(output, sent_at)?,
                },
            }
        }
        if let Some(last) = self.batch[before..].last() {
            let (now, is_backlog) = (Instant::now(), last.read_at - last.committed_at > BACKLOG_AGE);
            self.ready_at = if is_backlog { self.ready_at.or(Some(now + BACKLOG_LINGER)) } else { Some(now) };
            self.next_read_at = (is_backlog && !self.is_full()).then(|| now + BACKLOG_PAUSE);
        }
        Ok(())
    }

    /// Compares the catalog with what the stream relies on. See [`Tracker::refresh`].
    pub(super) async fn refresh(&mut self) -> Result<(), SourceError> {
        self.tracker.refresh(&self.context.reading, &self.decoder.tables()).await?;
        self.distrust_after_problem();
        Ok(())
    }

    /// The problem may have been a column list, even if the publication no longer has it.
    fn distrust_after_problem(&mut self) {
        if self.tracker.problem.is_some() {
            self.decoder.require_all_columns();
        }
    }

    /// Decides whether the inserts into an announced relation are events, and follows a change of its columns.
    async fn recognize(&mut self, id: u32, mut encoded: EncodedRelation) -> Result<(), SourceError> {
        let connection = &self.context.reading;
        self.decoder.encoding.decode(connection, encoded.names.iter_mut().collect()).await?;
        let (mut relation, xid) = (encoded.finish(), self.transaction.as_ref().ok_or_else(malformed)?.xid);
        let origin = self.tracker.classify(connection, &self.decoder.tables(), (id, &mut relation), xid).await?;
        let events_until = match origin {
            Origin::Outbox => {
                self.decoder.follow(connection, &relation).await?;
                Lsn(u64::MAX)
            }
            Origin::Former(lsn) => lsn,
            Origin::Unknown(doubt) => {
                relation.doubt = Some(doubt);
                Lsn(u64::MAX)
            }
            Origin::Other => Lsn(0),
        };
        self.relations.insert(id, (Arc::new(relation), events_until));
        self.distrust_after_problem();
        Ok(())
    }

    fn apply(&mut self, output: Output, sent_at: i64) -> Result<(), SourceError> {
        let is_wanted = |prefix: &Bytes| self.decoder.message_prefix.as_deref() == Some(&prefix[..]);
        match output {
            Output::Begin { commit, committed_at, xid } => {
                self.transaction = Some(Transaction { commit, committed_at, xid, changes: 0 })
            }
            Output::Commit { end } => {
                self.transaction = None;
                self.position.advance(end);
            }
            Output::Insert { relation, tuple } => {
                let (relation, events_until) = self.relations.get(&relation).ok_or_else(malformed)?.clone();
                if let Some(committed_at) = self.pass_change()?.filter(|_| self.position.lsn < events_until) {
                    let values =
                        pgoutput::values(detach(tuple)).filter(|values| values.len() == relation.columns.len());
                    self.add(Content::Row { values: values.ok_or_else(malformed)?, relation }, committed_at, sent_at);
                }
            }
            Output::Message { is_transactional: true, prefix, content } => {
                let is_wanted = is_wanted(&prefix);
                if let Some(committed_at) = self.pass_change()?.filter(|_| is_wanted) {
                    let position = format!("{}:{}:{committed_at}", self.position.lsn, self.position.changes);
                    self.add(Content::Message { position, content: detach(content) }, committed_at, sent_at);
                }
            }
            Output::Message { prefix, .. } if is_wanted(&prefix) && !self.has_warned => {
                self.has_warned = true;
                tracing::warn!(
                    stream = %self.context.config.stream,
                    "ignoring non-transactional messages, which survive a rollback; hint: call pg_logical_emit_message(true, ..)"
                );
            }
            Output::Message { .. } | Output::Relation { .. } | Output::Other => {}
        }
        Ok(())
    }

    /// Counts a change of the current transaction. Returns its commit time, unless the checkpoint has already passed it.
    fn pass_change(&mut self) -> Result<Option<i64>, SourceError> {
        let transaction = self.transaction.as_mut().ok_or_else(malformed)?;
        transaction.changes += 1;
        let next = Position { lsn: transaction.commit, changes: transaction.changes, ..self.position };
        let is_new = next > self.position;
        self.position = self.position.max(next);
        Ok(is_new.then_some(transaction.committed_at))
    }

    fn add(&mut self, content: Content, committed_at: i64, read_at: i64) {
        self.position.events += 1;
        self.batch_bytes += content.bytes();
        let number = self.position.events;
        let key = Copies { mapping: &self.context.copies, stream: &self.context.config.stream }.key(number);
        let xid = self.transaction.as_ref().map(|transaction| transaction.xid);
        self.batch.push(Change { id: (number, 0), key, committed_at, xid, read_at, content });
    }
}

fn detach(bytes: Bytes) -> Bytes {
    if bytes.len() < SHARED_BYTES_MIN { Bytes::copy_from_slice(&bytes) } else { bytes }
}

fn malformed() -> SourceError {
    SourceError::new(SourceErrorKind::Unavailable, "PostgreSQL sent a replication message that postbox cannot read")
}
