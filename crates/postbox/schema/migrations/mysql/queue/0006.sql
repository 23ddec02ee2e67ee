-- compatible-from: 1
-- checksum: 64934f63929ac31e
-- Changes only routines. It is safe to repeat this step.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

DELIMITER ;;

-- install: queue_apply
-- install: queue_close
-- install: queue_sweep 1868cc6ff12b35b4
-- install: queue_settle

DELIMITER ;
