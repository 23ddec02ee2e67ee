-- What a DBA sees in `\dt+`. `postbox repair` restores a comment with its table.

COMMENT ON TABLE {schema}.outbox IS
  'postbox: events that applications have published. The relay removes them after the retention period.';
COMMENT ON TABLE {schema}.cursor IS
  'postbox: how far each stream has delivered the outbox.';
COMMENT ON TABLE {schema}.held IS
  'postbox: the state of failed, waiting and delayed events.';
COMMENT ON TABLE {schema}.lease IS
  'postbox: which relay serves each shard of a stream.';
COMMENT ON TABLE {schema}.relay IS
  'postbox: the relays that are running.';
COMMENT ON TABLE {schema}.act IS
  'postbox: the log of operations on the outbox, such as retries and discards.';
COMMENT ON TABLE {schema}.sequence IS
  'postbox: the last aggregate_seq of each aggregate. Its rows must stay.';
COMMENT ON TABLE {schema}.schedule IS
  'postbox: the schedules, whose events the relay publishes when they are due.';
