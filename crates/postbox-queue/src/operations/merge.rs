//! The SQL that merges one consumer's events and inbox into another's, for the module `rename`.
//!
//! Each event stays once, and not at all if either name has applied it. The rows are copied, because a split gives them to
//! several names. An inbox is never deleted, which a role with the usual grants could not do.

use super::transfer::{INBOX, POLICY, QUEUE};
use crate::database::link::Link;
use crate::database::queue::{IN_LANE, IS_KEPT, OWN_IDS_FROM};
use postbox_db::internal::sql::Dialect;
use postbox_engine::SourceError;
use uuid::Uuid;

const ACTION: &str = "compare the queues";

/// The condition for a row of `queue` whose event has left its lane for want of a handler, and can still return in order.
const MAY_RETURN: &str = "(state = 'aside' AND coalesce(last_outcome, '') <> 'overtaken')";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Rename,
    Split,
    Undo { keeps_position: bool },
}

pub(super) struct Merge<'a> {
    pub(super) from: &'a str,
    pub(super) to: &'a str,
    pub(super) kind: Kind,
    /// The types that `to` has afterwards. `None` means all.
    pub(super) types: Option<&'a [String]>,
}

/// MySQL lets a statement read its own table only through a derived table, which DISTINCT keeps from being merged.
fn among(rows: &str) -> String {
    format!("event_id IN (SELECT k.event_id FROM (SELECT DISTINCT r.event_id FROM ({rows}) r) k)")
}

impl Link {
    /// An applied event stays in the table until its lease is closed.
    pub(super) async fn settle(&self, consumer: &str) -> Result<(), SourceError> {
        let name = self.queue.dialect.literal(consumer);
        self.transaction(ACTION, vec![self.queue.lock_receiver_sql(&name), self.queue.settle_sql(&name)])
            .await
            .map(drop)
    }

    /// The events of these types that a consumer has yet to apply, in their order: each one's aggregate and id.
    pub(super) async fn lane_events(
        &self,
        consumer: &str,
        types: Option<&[String]>,
    ) -> Result<Vec<(Uuid, Uuid)>, SourceError> {
        self.settle(consumer).await?;

        let queue = &self.queue;
        let list_events = format!(
            "SELECT {lane}, {event_id}
             FROM {schema}.queue
             WHERE {own_rows} AND ({IN_LANE} OR {MAY_RETURN}) AND {has_type}
             ORDER BY id",
            lane = queue.uuid_text_sql("coalesce(aggregate_lane, lane)"),
            event_id = queue.uuid_text_sql("event_id"),
            schema = queue.schema,
            own_rows = queue.consumers_sql(Some(consumer)),
            has_type = queue.has_type_sql("event_type", types),
        );
        let rows = self.query(ACTION, list_events).await?;
        Ok(rows.iter().filter_map(|row| Some((row.text(0).parse().ok()?, row.text(1).parse().ok()?))).collect())
    }

    /// The types of the events in a consumer's queue, apart from discarded ones.
    pub(super) async fn queued_types(&self, consumer: &str) -> Result<Vec<String>, SourceError> {
        let list_types = format!(
            "SELECT DISTINCT {event_type}
             FROM {schema}.queue
             WHERE {own_rows} AND state <> 'discarded'",
            event_type = self.queue.dialect.exact("event_type"),
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(consumer)),
        );
        Ok(self.query(ACTION, list_types).await?.iter().map(|row| row.text(0)).collect())
    }

    /// Whether each of the two has queued an event of one aggregate that the other has ignored.
    pub(super) async fn has_unknown_order(
        &self,
        first: &str,
        second: &str,
        types: Option<&[String]>,
    ) -> Result<bool, SourceError> {
        self.settle(first).await?;
        self.settle(second).await?;

        let find_lane = format!(
            "{hash_joins}SELECT 1
             FROM ({of_first}) own
             JOIN ({of_second}) other ON other.lane = own.lane
             LIMIT 1",
            hash_joins = self.hash_joins_sql(),
            of_first = self.wider_lanes_sql(first, second, types),
            of_second = self.wider_lanes_sql(second, first, types),
        );
        Ok(!self.query(ACTION, find_lane).await?.is_empty())
    }

    /// Selects the aggregates' lanes in which a consumer has queued an event of these types that `other` has ignored.
    fn wider_lanes_sql(&self, consumer: &str, other: &str, types: Option<&[String]>) -> String {
        format!(
            "SELECT DISTINCT coalesce(e.aggregate_lane, e.lane) AS lane
             FROM {schema}.queue e
             JOIN (
               SELECT event_id, event_type FROM {schema}.queue_ignored WHERE consumer = {other}
               UNION ALL
               {shared}
             ) g ON g.event_id = e.event_id
             WHERE e.consumer = {consumer} AND e.state <> 'discarded' AND {has_type}",
            schema = self.queue.schema,
            consumer = self.queue.dialect.literal(consumer),
            shared = self.queue.shared_ignored_sql(other),
            other = self.queue.dialect.literal(other),
            has_type = self.queue.has_type_sql("e.event_type", types),
        )
    }

    /// Selects the inbox's rows of the events that the consumer `name`, a literal, has applied. `is_own` is the condition for
    /// its rows `e` in the queue.
    pub(super) fn applied_sql(&self, name: &str, is_own: &str) -> String {
        format!(
            "SELECT i.event_id, i.accepted_at, i.digest
             FROM {schema}.inbox i
             LEFT JOIN {schema}.queue_ignored g{by_key} ON g.consumer = {name} AND g.event_id = i.event_id
             LEFT JOIN {schema}.queue e{by_event_id} ON e.consumer = {name} AND e.event_id = i.event_id AND {is_own}
             WHERE i.consumer = {name} AND g.event_id IS NULL AND e.event_id IS NULL",
            schema = self.queue.schema,
            by_key = self.queue.dialect.force_index("PRIMARY"),
            by_event_id = self.queue.dialect.force_index("queue_event_id"),
        )
    }

    /// The condition for the rows of `queue` that go to a part of a split. Every part gets the kept events of new types, and
    /// sequence order needs every number.
    pub(super) fn is_share_sql(&self, types: Option<&[String]>) -> String {
        let has_type = self.queue.has_type_sql("event_type", types);
        format!("({has_type} OR event_type = '' OR state = 'early' OR {IS_KEPT})")
    }

    /// Both consumers must be paused, and must have their own record of each ignored event. `from` keeps its rows.
    pub(super) async fn merge_sql(&self, merge: &Merge<'_>) -> Result<Vec<String>, SourceError> {
        // A role with only the queue's grants cannot read these rows, and so has no handler that writes them.
        let has_positions = self.has_row("inbox_position", merge.from, "TRUE").await;
        let has_positions = has_positions.or_else(|error| if self.is_closed() { Err(error) } else { Ok(false) })?;

        let inbox = INBOX.iter().filter(|table| has_positions || table.name != "inbox_position");
        let copy_inbox = Vec::from_iter(inbox.map(|table| self.copy_sql(merge, table.name, &table.names(), "TRUE")));

        Ok([self.merge_events_sql(merge), self.merge_ignored_sql(merge), copy_inbox, self.merge_state_sql(merge)]
            .concat())
    }

    /// Copies the rows that meet a condition, and keeps those that are there.
    fn copy_sql(&self, merge: &Merge<'_>, table: &str, columns: &str, condition: &str) -> String {
        format!(
            "INSERT INTO {schema}.{table} (consumer, {columns})
             SELECT {to}, {columns}
             FROM {schema}.{table} copied
             WHERE consumer = {from} AND {condition}
             {or_keep}",
            schema = self.queue.schema,
            to = self.queue.dialect.literal(merge.to),
            from = self.queue.dialect.literal(merge.from),
            or_keep = self.or_keep_sql(table),
        )
    }

    /// A column of the one row that the consumer `name`, a literal, has in this table.
    fn value_sql(&self, table: &str, column: &str, name: &str) -> String {
        let schema = &self.queue.schema;
        format!("(SELECT k.{column} FROM (SELECT DISTINCT {column} FROM {schema}.{table} WHERE consumer = {name}) k)")
    }

    /// The copies keep their ids, and the rows that `to` already has go behind them.
    ///
    /// An event in both queues keeps the place of its copy. In a lane in which `to` has further types, it keeps its place there
    /// instead, because only that lane has the whole order. One that has failed stays at the head.
    fn merge_events_sql(&self, merge: &Merge<'_>) -> Vec<String> {
        let schema = &self.queue.schema;
        let [from, to] = [merge.from, merge.to].map(|name| self.queue.dialect.literal(name));

        let last_copied_id = self.value_sql("queue_receiver", "last_id", &from);
        let last_own_id = self.value_sql("queue_receiver", "last_id", &to);
        let copies = format!("consumer = {to} AND id <= {last_copied_id}");
        let own_rows = format!("consumer = {to} AND id > {last_copied_id}");
        let events_of = |rows: &str| among(&format!("SELECT event_id FROM {schema}.queue WHERE {rows}"));

        let applied_by_from = among(&self.applied_sql(&from, "TRUE"));
        let applied_by_to = among(&self.applied_sql(&to, &format!("e.id > {last_copied_id}")));
        let mark_overtaken = |rows: &str, is_applied: &str| {
            let overtaken = among(&format!(
                "SELECT e.event_id
                 FROM (SELECT event_id, lane, id FROM {schema}.queue WHERE {rows} AND state = 'aside') e
                 JOIN (SELECT lane, max(id) AS id FROM {schema}.queue WHERE {rows} AND {is_applied} GROUP BY lane) newest
                   ON newest.lane = e.lane AND newest.id > e.id"
            ));
            format!(
                "UPDATE {schema}.queue SET last_outcome = 'overtaken' WHERE {rows} AND state = 'aside' AND {overtaken}"
            )
        };

        let pieces = if self.queue.has_pieces() { ", is_in_pieces" } else { "" };
        let is_share = self.is_share_sql(merge.types.filter(|_| merge.kind == Kind::Split));

        let mut statements = vec![
            format!("UPDATE {schema}.queue SET id = id + {last_copied_id} + {last_own_id} WHERE consumer = {to}"),
            self.copy_sql(merge, "queue", &(QUEUE[0].names() + pieces), &is_share),
            mark_overtaken(&own_rows, &applied_by_from),
            mark_overtaken(&copies, &applied_by_to),
            format!("DELETE FROM {schema}.queue WHERE {copies} AND {applied_by_to}"),
            format!(
                "DELETE FROM {schema}.queue
                 WHERE {copies} AND (state = 'new' OR {MAY_RETURN}) AND {is_own_too}
                   AND coalesce(aggregate_lane, lane) IN (SELECT wider.lane FROM ({wider_lanes}) wider)",
                is_own_too = events_of(&own_rows),
                wider_lanes = self.wider_lanes_sql(merge.to, merge.from, merge.types),
            ),
            format!("DELETE FROM {schema}.queue WHERE {own_rows} AND {}", events_of(&copies)),
            format!("DELETE FROM {schema}.queue WHERE {own_rows} AND {applied_by_from}"),
        ];

        if let Some(table) = self.pieces_table() {
            statements.push(self.copy_sql(merge, table, "event_id, part, number, bytes", "TRUE"));
            statements.push(self.queue.delete_orphans_sql(merge.to));
        }
        statements
    }

    /// An event counts as ignored unless either name has applied it, or `to` has it in its queue now. That includes those
    /// that a split gives to other parts. This must precede the copy of the inbox.
    fn merge_ignored_sql(&self, merge: &Merge<'_>) -> Vec<String> {
        let schema = &self.queue.schema;
        let [from, to] = [merge.from, merge.to].map(|name| self.queue.dialect.literal(name));

        let by_key = self.queue.dialect.force_index("PRIMARY");
        let unreceived = |table: &str| {
            format!(
                "(SELECT r.event_id, r.event_type
                  FROM {schema}.{table} r
                  LEFT JOIN {schema}.inbox i{by_key} ON i.consumer = {to} AND i.event_id = r.event_id
                  WHERE r.consumer = {from} AND i.event_id IS NULL) unreceived"
            )
        };
        let forget =
            |events: &str| format!("DELETE FROM {schema}.queue_ignored WHERE consumer = {to} AND {}", among(events));

        vec![
            self.mark_ignored_sql(&to, &unreceived("queue_ignored")),
            self.mark_ignored_sql(&to, &unreceived("queue")),
            forget(&self.applied_sql(&from, "TRUE")),
            forget(&format!("SELECT event_id FROM {schema}.queue WHERE consumer = {to}")),
        ]
    }

    fn merge_state_sql(&self, merge: &Merge<'_>) -> Vec<String> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let [from, to] = [merge.from, merge.to].map(|name| queue.dialect.literal(name));
        let of_from = |table: &str, column: &str| self.value_sql(table, column, &from);

        // A part keeps its own types, and the old name its own policy.
        let is_copied = |column: &&str| match merge.kind {
            Kind::Rename => true,
            Kind::Split => *column != "event_types",
            Kind::Undo { .. } => false,
        };
        let columns = POLICY.columns.iter().map(|(column, _)| *column).filter(is_copied);
        let policy =
            String::from_iter(columns.map(|column| format!("{column} = {}, ", of_from("queue_consumer", column))));
        let keeps_position = merge.kind == Kind::Undo { keeps_position: true };

        let mut statements = vec![
            format!(
                "UPDATE {schema}.queue_consumer
                 SET {policy}renamed_to = NULL, is_new = FALSE, may_replace = NULL, revision = revision + 1,
                   is_subscribed = coalesce(nullif(is_subscribed, FALSE), {was_subscribed})
                 WHERE consumer = {to}",
                was_subscribed = of_from("queue_consumer", "is_subscribed"),
            ),
            format!(
                "UPDATE {schema}.queue_receiver
                 SET last_id = greatest({last_id}, (SELECT coalesce(max(id), 0) FROM {schema}.queue WHERE consumer = {to})),
                   received = received + {received},
                   topics = CASE WHEN {keeps_position} THEN topics ELSE {topics} END
                 WHERE consumer = {to}",
                last_id = of_from("queue_receiver", "last_id"),
                received = of_from("queue_receiver", "received"),
                topics = of_from("queue_receiver", "topics"),
            ),
            // A running receiver loses its lease, and so reads its position again.
            format!("UPDATE {schema}.queue_receiver SET term = NULL, expires_us = 0 WHERE consumer IN ({from}, {to})"),
            // The higher sequence number of each aggregate stays.
            format!(
                "DELETE FROM {schema}.queue_position
                 WHERE consumer = {to}
                   AND lane IN (
                     SELECT k.lane
                     FROM (
                       SELECT DISTINCT own.lane
                       FROM {schema}.queue_position own
                       JOIN {schema}.queue_position other ON other.consumer = {from} AND other.lane = own.lane
                       WHERE own.consumer = {to} AND other.seq > own.seq
                     ) k)"
            ),
            format!(
                "DELETE FROM {schema}.queue_topic
                 WHERE consumer = {to} AND NOT {keeps_position} AND topic IN {topics}",
                topics = of_from("queue_topic", "topic"),
            ),
            queue.share_arrivals_sql(merge.from, merge.to),
        ];

        let applied =
            if queue.dialect == Dialect::Postgres { "applied_at, lease, event_ids" } else { "applied_at, event_id" };
        statements.extend([
            self.copy_sql(merge, "queue_position", "lane, seq", "TRUE"),
            self.copy_sql(
                merge,
                "queue_topic",
                "topic, revision, broker, position, stored_in, notice, notice_us",
                "TRUE",
            ),
            self.copy_sql(merge, "queue_applied", applied, "TRUE"),
        ]);
        statements
    }

    /// Moves the declarations, and gives up the old name.
    pub(super) fn finish_rename_sql(&self, old: &str, new: &str) -> Vec<String> {
        let schema = &self.queue.schema;
        let [from, to] = [old, new].map(|name| self.queue.dialect.literal(name));

        let move_declarations = vec![
            format!(
                "DELETE FROM {schema}.queue_declaration WHERE consumer = {to} AND declarer IN {}",
                self.value_sql("queue_declaration", "declarer", &from)
            ),
            format!("UPDATE {schema}.queue_declaration SET consumer = {to} WHERE consumer = {from}"),
            format!("DELETE FROM {schema}.queue_topic WHERE consumer = {from}"),
        ];
        [move_declarations, self.give_up_name_sql(old, new)].concat()
    }

    /// Makes `old` a former name of `new`.
    pub(super) fn give_up_name_sql(&self, old: &str, new: &str) -> Vec<String> {
        let rename = format!(
            "UPDATE {schema}.queue_consumer
             SET renamed_to = {new}, may_replace = NULL, revision = revision + 1,
               is_subscribed = CASE WHEN is_subscribed IS NOT NULL THEN FALSE END
             WHERE consumer = {old} OR renamed_to = {old}",
            schema = self.queue.schema,
            old = self.queue.dialect.literal(old),
            new = self.queue.dialect.literal(new),
        );
        [self.give_up_events_sql(old), vec![rename]].concat()
    }

    /// The name keeps its inbox. If it comes back, it must not take these events for applied.
    pub(super) fn give_up_events_sql(&self, consumer: &str) -> Vec<String> {
        let schema = &self.queue.schema;
        let name = self.queue.dialect.literal(consumer);

        let mut statements = vec![
            self.mark_ignored_sql(&name, &format!("{schema}.queue WHERE consumer = {name}")),
            format!("UPDATE {schema}.queue_receiver SET last_id = {OWN_IDS_FROM} WHERE consumer = {name}"),
        ];

        let tables = ["queue", "queue_applied"].into_iter().chain(self.pieces_table());
        statements.extend(tables.map(|table| format!("DELETE FROM {schema}.{table} WHERE consumer = {name}")));
        statements
    }

    /// Lets the workers find the kept events, and move the events into the lanes that the consumer's order requires.
    pub(super) fn regroup_sql(&self, consumer: &str) -> Vec<String> {
        let queue = &self.queue;
        let name = queue.dialect.literal(consumer);

        let regroup = format!(
            "UPDATE {schema}.queue_consumer
             SET regroup_from = {first_lane}
             WHERE consumer = {name}",
            schema = queue.schema,
            first_lane = queue.uuid_sql(Uuid::nil()),
        );
        [self.relist_unhandled_sql(&name), vec![queue.choose_order_sql(&name), regroup]].concat()
    }
}
