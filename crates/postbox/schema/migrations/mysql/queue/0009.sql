-- compatible-from: 8
-- Workers call join_queue(). A handler can pause its consumer, and no type waits in an outage any more. A new consumer
-- inherits in pages, and waits if it shares a type with an older one. A consumer can do without order, and can be split or
-- rebuilt. A run until empty waits for the stream. A worker claims its consumer, and ends the sessions of other users.
-- Each state of a lane or an event has a name. Commands find events by their state and arrival.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Workers wait behind each ALTER, so a long transaction or a dump must make it fail soon.
SET @postbox_lock_wait = @@lock_wait_timeout, lock_wait_timeout = 2;

ALTER TABLE {schema}.queue_consumer
  ADD COLUMN handler_paused_until datetime(6),
  ADD COLUMN handler_pause_reason text CHARACTER SET utf8mb4,
  ADD COLUMN is_ordered           boolean NOT NULL DEFAULT TRUE,
  ADD COLUMN regroup_from         binary(16),
  ADD COLUMN split_into           mediumtext CHARACTER SET utf8mb4;

ALTER TABLE {schema}.queue_worker
  ADD COLUMN delivered_at datetime(6),
  ADD COLUMN skips_until  datetime(6),
  ADD COLUMN skips_key    bigint;

ALTER TABLE {schema}.queue_type
  ADD COLUMN consumers mediumblob;

ALTER TABLE {schema}.queue_future
  MODIFY COLUMN event_type varbinary(1020) NOT NULL,
  ADD COLUMN published_at datetime(6),
  ADD KEY queue_future_lane (event_type, lane, id);

ALTER TABLE {schema}.queue
  ADD COLUMN published_at   datetime(6),
  ADD COLUMN is_backfill    boolean NOT NULL DEFAULT FALSE,
  ADD COLUMN is_repeat      boolean NOT NULL DEFAULT FALSE,
  ADD COLUMN aggregate_lane binary(16),
  ADD COLUMN reason         varbinary(32);

-- Together with the columns, this key would make the server copy the table.
ALTER TABLE {schema}.queue
  ADD KEY queue_arrival (consumer, state, received_at, id);

ALTER TABLE {schema}.queue_lane
  ADD COLUMN state           varbinary(9) NOT NULL DEFAULT 'scheduled',
  ADD COLUMN missing_type    varbinary(1020),
  ADD COLUMN missing_version int,
  DROP KEY queue_lane_due,
  ADD KEY queue_lane_due (consumer, due_at, missing_type, missing_version);

ALTER TABLE {schema}.queue_counter
  ADD COLUMN first_applied_at datetime(6),
  ADD COLUMN caught_up_us     bigint;

ALTER TABLE {schema}.queue_unhandled
  ADD COLUMN inherit_through bigint,
  ADD COLUMN inherited_lane  binary(16),
  ADD COLUMN inherited_id    bigint;

SET lock_wait_timeout = @postbox_lock_wait;

CREATE SQL SECURITY INVOKER VIEW {schema}.queue_wanted AS
SELECT d.consumer, counted.with_replaced, (
  max(json_contains(d.options, '{"event_types": null}'))
  OR max(d.kind IN ('file', 'option') AND NOT json_contains_path(d.options, 'one', '$.event_types'))
    AND NOT max(d.kind IN ('worker', 'sql') AND json_contains_path(d.options, 'one', '$.event_types'))
) IS TRUE AS wants_all
FROM {schema}.queue_declaration d
JOIN (SELECT TRUE AS with_replaced UNION ALL SELECT FALSE) counted ON counted.with_replaced OR d.replaced_us IS NULL
GROUP BY d.consumer, counted.with_replaced;

DELIMITER ;;

-- install: queue_is_dropped e08eeda03b5ebcb6
-- install: queue_claim a0d3df674b427d1e
-- install: queue_begin_inheritance be14dff65c791777
-- install: queue_inherit_events 0ab12b7034f0d62f
-- install: queue_inherit_page f03ec87eb244358f
-- install: queue_inherit_lane b709d4cd7f16bfea
-- install: queue_pause b8ae9ac0fc16bbae
-- install: pause_consumer 974ed49ce3e58373
-- install: queue_choose_order 84aa3ab3578ba95d
-- install: queue_regroup 92d3fe5b1dfa08b4
-- install: queue_has_other_topics a4b7953b4503b02e
-- install: queue_count_shared 90ce274b297ccc96
-- install: queue_rename_arguments f42a1591ae7becb3
-- install: queue_inspect_stream 8386d5dc56b649fd
-- install: queue_await_events 9c6692d4ede21775
-- install: queue_advance ef61c063f1fea84c
-- install: queue_apply e109e3c1ce3314aa
-- install: queue_close d3651f32f45c47ed
-- install: queue_lease_lane 17b1d789826e6a42
-- install: queue_lease_run 8fea1b8094ee415b
-- install: queue_prepare_worker cf3ed0599b1d340d
-- install: queue_skip_others bec8a5dfa1dc6c17
-- install: queue_heartbeat aab43bdd69d2826a
-- install: queue_lease_due fd1918d29bb872f8
-- install: is_drained 569ed8b1c52f1d8c
-- install: subscribe f94af66d89aa76fd
-- install: queue_check_option d32f75f7c4620254
-- install: declare_consumer 9ec9364d6448680c
-- install: dispatch_leases e271952854111ee5
-- install: fail_lease cd36d9a9d430716d
-- install: queue_resolve 5dba0d7082d3b722
-- install: queue_wants_all 49078fccaf8f4025
-- install: queue_types_of f96f0512bd33a326
-- install: queue_narrow a4e81f0e2512e50c
-- install: set_consumer 3f506d37cbbe9b50
-- install: queue_pass_over bfe41a8e1b40e14b
-- install: queue_mark_overtaken 89bf21eeb7a0d4e8
-- install: queue_return_lane 3fd4470f158d8182
-- install: queue_may_rest 19d7285c91807823
-- install: queue_next_resting 840955a6d8784c6c
-- install: queue_wake 18e4b2e9fb85f0b6
-- install: queue_find_holders e3bdbcc6629f2a03
-- install: queue_kill 7cef877be2a8fe59
-- install: queue_may_replace 35a8e0511ddf21ab
-- install: queue_find_older 881d4e655e467d66
-- install: queue_admit 65f93f17d190f9bb
-- install: queue_warnings 05dad861ff22abdc
-- install: queue_mistakes 3e16215b52162035

DROP PROCEDURE IF EXISTS {schema}.queue_note_failure;;
DROP PROCEDURE IF EXISTS {schema}.queue_park;;
DROP PROCEDURE IF EXISTS {schema}.queue_probe;;
DROP PROCEDURE IF EXISTS {schema}.queue_review_outages;;
DROP PROCEDURE IF EXISTS {schema}.queue_inherit;;
DROP PROCEDURE IF EXISTS {schema}.queue_covers;;
DROP PROCEDURE IF EXISTS {schema}.queue_wants_each;;
DROP PROCEDURE IF EXISTS {schema}.queue_has_joined_late;;
DROP PROCEDURE IF EXISTS {schema}.queue_find_other_name;;
DROP PROCEDURE IF EXISTS {schema}.expect_consumers;;
DROP PROCEDURE IF EXISTS {schema}.dispatch;;

DELIMITER ;

DELETE FROM {schema}.queue_outage;

-- The lanes had their states in `due_at`. Those that rested were due in the year 9000, and those in an outage in 8000.
UPDATE {schema}.queue_consumer c
STRAIGHT_JOIN {schema}.queue_lane l FORCE INDEX (queue_lane_due) ON l.consumer = c.consumer
STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
SET l.state = 'resting', l.due_at = '9999-12-31', l.missing_type = e.event_type, l.missing_version = e.schema_version
WHERE l.due_at BETWEEN '8999-01-01' AND '9999-01-01';

UPDATE {schema}.queue_consumer c
STRAIGHT_JOIN {schema}.queue_lane l FORCE INDEX (queue_lane_due) ON l.consumer = c.consumer
SET l.due_at = utc_timestamp(6)
WHERE l.due_at BETWEEN '7999-01-01' AND '9999-01-01';

UPDATE {schema}.queue_consumer c
STRAIGHT_JOIN {schema}.queue_lane l FORCE INDEX (queue_lane_due) ON l.consumer = c.consumer
SET l.state = IF(l.due_at IS NULL, 'leased', 'blocked')
WHERE (l.due_at IS NULL OR l.due_at > '9999-01-01') AND l.state = 'scheduled';

-- The events had their reasons in `retry_at` and in `error`.
UPDATE {schema}.queue_consumer c
STRAIGHT_JOIN {schema}.queue e FORCE INDEX (queue_state) ON e.consumer = c.consumer AND e.state = 'aside'
SET e.reason = IF(e.retry_at IS NULL, 'new_type', 'no_handler');

UPDATE {schema}.queue_consumer c
STRAIGHT_JOIN {schema}.queue e FORCE INDEX (queue_state) ON e.consumer = c.consumer
SET e.reason = CASE
  WHEN e.error = 'its type was removed from the consumer' THEN 'type_removed'
  WHEN e.error LIKE 'the event came again, and may have been applied%' THEN 'possible_repeat'
  WHEN e.error LIKE 'its id % belongs to an earlier event of another type or aggregate%' THEN 'reused_id'
END
WHERE e.state IN ('dead', 'skipped', 'early', 'discarded');

-- A declaration that release 0.5.0 has let lapse asks for nothing. A configuration keeps its other options.
DELETE FROM {schema}.queue_declaration
WHERE lapsed_us IS NOT NULL AND kind IN ('worker', 'sql');

UPDATE {schema}.queue_declaration
SET options = json_set(json_remove(options, '$.routes'), '$.event_types', json_array(), '$.topics', json_array()),
  replaced_us = coalesce(replaced_us, lapsed_us),
  lapsed_us = NULL
WHERE lapsed_us IS NOT NULL;

-- With this time, the consumers that exist are older than the first applied event, and so none of them has to answer.
INSERT INTO {schema}.queue_counter (consumer, first_applied_at)
SELECT c.consumer, utc_timestamp(6)
FROM {schema}.queue_consumer c
WHERE EXISTS (
  SELECT 1
  FROM {schema}.inbox i
  STRAIGHT_JOIN {schema}.queue_consumer known ON known.consumer = i.consumer
  LEFT JOIN {schema}.queue e FORCE INDEX (queue_event_id) ON e.event_id = i.event_id AND e.consumer = i.consumer
  WHERE e.id IS NULL)
ON DUPLICATE KEY UPDATE first_applied_at = utc_timestamp(6);

-- Nothing has recorded which consumer has got which type, so each has got all that are known.
SET group_concat_max_len = 16777215;

UPDATE {schema}.queue_type
SET consumers = (SELECT concat(char(10), group_concat(c.consumer, char(10) SEPARATOR '')) FROM {schema}.queue_consumer c);

-- This comes last, because waiting workers start as soon as it exists.
DELIMITER ;;

-- install: join_queue d87481eba3a98ca2

DELIMITER ;
