-- What a DBA sees in `\dt+`. `postbox repair` restores a comment with its table.

COMMENT ON TABLE {schema}.queue IS
  'postbox: events that consumers have received and not yet applied.';
COMMENT ON TABLE {schema}.queue_consumer IS
  'postbox: the consumers and their retry policies.';
COMMENT ON TABLE {schema}.queue_declaration IS
  'postbox: the event types and topics that each consumer wants.';
COMMENT ON TABLE {schema}.queue_ignored IS
  'postbox: the ids of events that a consumer has ignored because of their type.';
COMMENT ON TABLE {schema}.queue_receiver IS
  'postbox: which receiver fills the queue of each consumer.';
COMMENT ON TABLE {schema}.queue_topic IS
  'postbox: how far each consumer has read each topic of its broker.';
COMMENT ON TABLE {schema}.queue_unhandled IS
  'postbox: the event types for which a consumer has found no handler.';
COMMENT ON TABLE {schema}.queue_outage IS
  'postbox: always empty; only release 0.7.0 reads it.';
COMMENT ON TABLE {schema}.queue_type IS
  'postbox: when the first event of each type arrived.';
COMMENT ON TABLE {schema}.queue_future IS
  'postbox: the last hour''s events of new types, for consumers that do not exist yet.';
COMMENT ON TABLE {schema}.queue_lane IS
  'postbox: the aggregates that have events in the queue.';
COMMENT ON TABLE {schema}.queue_lease IS
  'postbox: which worker holds which events.';
COMMENT ON TABLE {schema}.queue_worker IS
  'postbox: the last heartbeat of each worker.';
COMMENT ON TABLE {schema}.queue_position IS
  'postbox: the last aggregate_seq that a consumer has received of each aggregate. Its rows must stay.';
COMMENT ON TABLE {schema}.queue_applied IS
  'postbox: when the events of the last day were applied.';
COMMENT ON TABLE {schema}.queue_counter IS
  'postbox: the totals of each consumer, for postbox status.';
COMMENT ON TABLE {schema}.queue_operation IS
  'postbox: the log of operations on consumers, such as retries and discards.';
