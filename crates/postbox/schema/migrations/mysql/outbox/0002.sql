-- compatible-from: 1
-- An index by which a poll finds the pending events that are due, without reading the delayed ones.
--
-- Writers continue while the index is built. They do wait while the statement waits for an open transaction, so it gives
-- up after a few seconds.
SET lock_wait_timeout = 5;

ALTER TABLE {schema}.outbox
  ADD KEY outbox_due (published_at, available_at);

SET lock_wait_timeout = DEFAULT;
