-- compatible-from: 1
-- The inbox records how far back it reaches, and can tell a duplicate from another event with the same id.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Identifies the event's type and aggregate. Null matches any. An INSERT without a column list leaves it out.
ALTER TABLE {schema}.inbox
  ADD COLUMN digest bigint /*!80023 INVISIBLE */ /*M! INVISIBLE */;

-- How far back each consumer's inbox reaches. Its horizon is its greatest `forgotten_until`, which is the newest
-- `accepted_at` that expiry has deleted.
CREATE TABLE {schema}.inbox_horizon (
  consumer        varbinary(255) NOT NULL,
  forgotten_until datetime       NOT NULL,  -- UTC

  PRIMARY KEY (consumer, forgotten_until)
) ENGINE = InnoDB;

DELIMITER ;;

-- Deletes a consumer's ids, positions and horizon, so that it applies events again, for example to rebuild a search
-- index from a replay. The caller needs the privilege to delete from these tables.
CREATE PROCEDURE {schema}.inbox_forget(name varchar(256) CHARACTER SET utf8mb4)
MODIFIES SQL DATA SQL SECURITY INVOKER
BEGIN
  DELETE FROM {schema}.inbox
  WHERE consumer = name;

  DELETE FROM {schema}.inbox_position
  WHERE consumer = name;

  DELETE FROM {schema}.inbox_horizon
  WHERE consumer = name;
END;;

DELIMITER ;
