-- compatible-from: 1
-- Expiry records each consumer's horizon.
--
-- MySQL cannot replace a routine atomically. A call between the DROP and the CREATE fails, and deletes nothing. It is
-- safe to repeat this step.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

DELIMITER ;;

-- Deletes the event ids that are older than the retention, in small batches. Each statement commits by itself, so the
-- horizons move first, and only the ids behind them are deleted.
DROP PROCEDURE IF EXISTS {schema}.inbox_expire;;
CREATE PROCEDURE {schema}.inbox_expire()
MODIFIES SQL DATA
BEGIN
  DECLARE oldest datetime DEFAULT utc_timestamp() - INTERVAL {schema}.inbox_retention() DAY;

  REPEAT
    INSERT INTO {schema}.inbox_horizon (consumer, forgotten_until)
    SELECT batch.consumer, max(batch.accepted_at)
    FROM (
      SELECT consumer, accepted_at
      FROM {schema}.inbox
      WHERE accepted_at < oldest
      ORDER BY accepted_at
      LIMIT 1000
    ) batch
    GROUP BY batch.consumer
    ON DUPLICATE KEY UPDATE forgotten_until = forgotten_until;

    DELETE FROM {schema}.inbox_horizon
    WHERE forgotten_until < (
      SELECT h.newest
      FROM (SELECT consumer, max(forgotten_until) AS newest FROM {schema}.inbox_horizon GROUP BY consumer) h
      WHERE h.consumer = inbox_horizon.consumer
    )
    LIMIT 1000;

    DELETE FROM {schema}.inbox
    WHERE accepted_at < oldest
      AND accepted_at <= (SELECT max(h.forgotten_until) FROM {schema}.inbox_horizon h WHERE h.consumer = inbox.consumer)
    ORDER BY accepted_at
    LIMIT 1000;
  UNTIL row_count() < 1000 END REPEAT;
END;;

DELIMITER ;
