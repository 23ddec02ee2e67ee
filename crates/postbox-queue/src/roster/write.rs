//! Stores the declarations of a relay or a receiver, keeps them alive, and stores the result of a review.

use super::consumer::{MAIN_STREAM, StoredConsumer};
use super::declaration::{DeclarerKind, Options, policy_columns};
use super::list::Roster;
use super::recognition::Recognition;
use super::review::review;
use crate::database::link::Link;
use crate::database::queue::Queue;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::SourceError;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::sync::LazyLock;
use std::time::Duration;
use uuid::Uuid;

const ACTION: &str = "declare the consumers";
/// A review is repeated if another process has changed the consumer meanwhile.
const REVIEWS_MAX: usize = 3;

static PROCESS: LazyLock<Uuid> = LazyLock::new(Uuid::now_v7);

/// What this process declares about a consumer.
pub struct OwnDeclaration {
    pub consumer: String,
    pub kind: DeclarerKind,
    pub options: Options,
    /// Applies only if the consumer is new.
    pub recognition: Recognition,
}

impl OwnDeclaration {
    fn is_missing_from(&self, roster: &Roster) -> bool {
        let Some(consumer) = roster.get(&self.consumer) else { return true };
        consumer.renamed_to.is_none() && consumer.declarations.iter().all(|stored| stored.declarer != self.declarer())
    }

    /// The same for all connections of a process. A program that embeds several configurations gets one for each.
    fn declarer(&self) -> Uuid {
        let digest = Sha256::new_with_prefix(*PROCESS).chain_update(json!(self.options).to_string()).finalize();
        Uuid::from_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
    }
}

impl Link {
    /// Stores `own` as live for `lifetime`, reviews all consumers, and returns the roster. New consumers are added in
    /// one transaction, so that they begin with the same event.
    pub async fn declare(&self, own: &[OwnDeclaration], lifetime: Duration) -> Result<Roster, SourceError> {
        let mut roster = self.roster().await?;
        if !roster.has_queue() {
            return Ok(roster);
        }

        // A new declaration must be durable, and the relay's connection must never wait for a disk or a standby server.
        if self.is_borrowed() && own.iter().any(|own| own.is_missing_from(&roster)) {
            return Err(refused("a new declaration needs a connection of its own"));
        }

        let statements = Vec::from_iter(own.iter().flat_map(|own| self.queue.declare_sql(own, &roster, lifetime)));
        if !statements.is_empty() {
            self.require_queue().await?;
            self.transaction(ACTION, statements).await?;
            roster = self.roster().await?;
        }

        // A receiver must know whether its consumer waits before it reads the broker's history.
        let from_brokers =
            own.iter().filter(|own| own.options.broker.is_some()).filter_map(|own| roster.get(&own.consumer));
        let undecided = Vec::from_iter(from_brokers.filter(|it| it.is_new || it.may_replace.is_some()));
        if !undecided.is_empty() {
            let statements = undecided.iter().flat_map(|consumer| self.queue.admit_sql(&consumer.name));
            self.transaction(ACTION, statements.collect()).await?;
            roster = self.roster().await?;
        }

        for _ in 0..REVIEWS_MAX {
            let reviewed = roster.consumers.iter().map(|stored| (stored, review(stored, roster.now)));
            let changes = Vec::from_iter(reviewed.filter(|(stored, reviewed)| *stored != reviewed));
            if changes.is_empty() {
                break;
            }

            for (stored, reviewed) in changes {
                self.store_review(stored, &reviewed).await?;
            }
            roster = self.roster().await?;
        }
        Ok(roster)
    }

    /// Records that this process has stopped. Its types and topics stay.
    pub(crate) async fn withdraw(&self, own: &[OwnDeclaration]) -> Result<(), SourceError> {
        let statements = own.iter().map(|own| self.queue.renew_sql(own, Duration::ZERO));
        self.transaction(ACTION, statements.collect()).await.map(drop)
    }

    /// Does nothing if the consumer has changed, or if a transaction such as a migration has locked it.
    async fn store_review(&self, stored: &StoredConsumer, reviewed: &StoredConsumer) -> Result<(), SourceError> {
        let queue = &self.queue;
        let own_row = queue.consumers_sql(Some(&stored.name));
        let lock_consumer = format!(
            "BEGIN;
             SELECT 1
             FROM {schema}.queue_consumer
             WHERE {own_row} AND revision = {revision}
             FOR UPDATE SKIP LOCKED",
            schema = queue.schema,
            revision = stored.revision,
        );
        if self.query(ACTION, lock_consumer).await?.is_empty() {
            return self.query(ACTION, "ROLLBACK".into()).await.map(drop);
        }

        let mut statements = queue.review_sql(stored, reviewed, &own_row);
        statements.push("COMMIT".into());
        self.query(ACTION, statements.join(";")).await.map(drop)
    }
}

impl Queue {
    /// Adds a consumer's rows, unless they exist. It has the default policy, and no subscription. `name` is a literal.
    /// With `is_new`, the routine `queue_admit` decides how it starts.
    pub(crate) fn create_consumer_sql(&self, name: &str, recognition: Recognition, is_new: bool) -> Vec<String> {
        let defaults = policy_columns();
        let add_consumer = format!(
            "INSERT INTO {schema}.queue_consumer (consumer, recognition, is_new, {columns})
             VALUES ({name}, '{recognition}', {is_new}, {values})
             {or_keep}",
            schema = self.schema,
            columns = join(defaults.iter().map(|(column, _)| column), ", "),
            values = join(defaults.iter().map(|(_, value)| value), ", "),
            recognition = recognition.name(),
            or_keep = self.or_keep_sql(),
        );

        vec![self.add_receiver_sql(name), add_consumer]
    }

    pub(crate) fn admit_sql(&self, consumer: &str) -> [String; 2] {
        let name = self.dialect.literal(consumer);

        [self.lock_receiver_sql(&name), format!("{} {}.queue_admit({name})", self.call_sql(), self.schema)]
    }

    /// Nothing if the declaration is stored, and has most of its lifetime left.
    fn declare_sql(&self, own: &OwnDeclaration, roster: &Roster, lifetime: Duration) -> Vec<String> {
        let consumer = roster.get(&own.consumer);
        if consumer.is_some_and(|consumer| consumer.renamed_to.is_some()) {
            return Vec::new();
        }

        let declarer = own.declarer();
        let renew_before = roster.now + lifetime.mul_f64(0.8).as_micros() as i64;
        match consumer.and_then(|consumer| consumer.declarations.iter().find(|stored| stored.declarer == declarer)) {
            Some(stored) if lifetime.is_zero() || stored.live_until > renew_before => Vec::new(),
            Some(_) => vec![self.renew_sql(own, lifetime)],
            None => self.add_declaration_sql(own, roster, lifetime),
        }
    }

    fn add_declaration_sql(&self, own: &OwnDeclaration, roster: &Roster, lifetime: Duration) -> Vec<String> {
        let schema = &self.schema;
        let name = self.dialect.literal(&own.consumer);

        // The id shows that one file has several consumers.
        let mut options = json!(own.options);
        options["process"] = json!(PROCESS.to_string());

        let is_subscribed = if own.options.is_fed_by(MAIN_STREAM) { "TRUE" } else { "nullif(is_subscribed, FALSE)" };
        let update_consumer = format!(
            "UPDATE {schema}.queue_consumer
             SET revision = revision + 1, is_subscribed = {is_subscribed}
             WHERE consumer = {name}"
        );
        let add_declaration = format!(
            "INSERT INTO {schema}.queue_declaration
               (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
             VALUES ({name}, {declarer}, '{kind}', {options}, {now}, {now}, 0)
             {or_keep}",
            declarer = self.uuid_sql(own.declarer()),
            kind = own.kind.name(),
            options = self.dialect.literal(&options.to_string()),
            now = self.dialect.now(),
            or_keep = self.or_keep_sql(),
        );

        let mut statements = self.create_consumer_sql(&name, own.recognition, true);
        statements.extend([update_consumer, add_declaration, self.renew_sql(own, lifetime)]);

        // Most consumers keep their order, and their relay then needs no routine here.
        let needs_no_order = |options: &Options| options.policy.get("order").is_some_and(|order| order == "none");
        let may_change_order = |stored: &StoredConsumer| {
            stored.is_unordered || stored.declarations.iter().any(|it| needs_no_order(&it.options))
        };
        if needs_no_order(&own.options) || roster.get(&own.consumer).is_some_and(may_change_order) {
            statements.push(self.choose_order_sql(&name));
        }

        // MySQL stores large events in pieces, which stay behind when their event is deleted.
        statements.extend((self.dialect == Dialect::MySql).then(|| self.delete_orphans_sql(&own.consumer)));
        statements
    }

    fn renew_sql(&self, own: &OwnDeclaration, lifetime: Duration) -> String {
        format!(
            "UPDATE {schema}.queue_declaration
             SET live_until_us = {now} + {lifetime}
             WHERE {own_rows} AND declarer = {declarer}",
            schema = self.schema,
            now = self.dialect.now(),
            lifetime = lifetime.as_micros(),
            own_rows = self.consumers_sql(Some(&own.consumer)),
            declarer = self.uuid_sql(own.declarer()),
        )
    }

    /// A value of the policy. A JSON number, boolean or null is also valid SQL.
    pub(crate) fn value_sql(&self, value: &Value) -> String {
        value.as_str().map_or(value.to_string(), |text| self.dialect.literal(text))
    }

    fn review_sql(&self, stored: &StoredConsumer, reviewed: &StoredConsumer, own_row: &str) -> Vec<String> {
        let schema = &self.schema;
        let listed = reviewed.listed_types.as_ref().map(|types| json!(types).to_string());

        let changed = reviewed.policy.iter().filter(|(column, value)| stored.policy.get(*column) != Some(value));
        let mut assignments =
            String::from_iter(changed.map(|(column, value)| format!(", {column} = {}", self.value_sql(value))));
        if reviewed.is_subscribed != stored.is_subscribed {
            assignments += &format!(", is_subscribed = {}", json!(reviewed.is_subscribed));
        }

        let mut statements = vec![format!(
            "UPDATE {schema}.queue_consumer
             SET revision = revision + 1, event_types = {listed}{assignments}
             WHERE {own_row}",
            listed = self.dialect.optional(listed.as_deref()),
        )];

        for before in &stored.declarations {
            let row = format!("{own_row} AND declarer = {}", self.uuid_sql(before.declarer));
            match reviewed.declarations.iter().find(|after| after.declarer == before.declarer) {
                None => statements.push(format!("DELETE FROM {schema}.queue_declaration WHERE {row}")),
                Some(after) if after == before => {}
                Some(after) => statements.push(format!(
                    "UPDATE {schema}.queue_declaration
                     SET first_us = {first}, replaced_us = {replaced}
                     WHERE {row}",
                    first = after.first_at,
                    replaced = json!(after.replaced_at),
                )),
            }
        }
        statements
    }
}
