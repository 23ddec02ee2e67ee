CREATE TABLE IF NOT EXISTS orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer varchar(200) NOT NULL, total bigint NOT NULL);
CREATE TABLE IF NOT EXISTS spent (customer varchar(200) PRIMARY KEY, total numeric NOT NULL);
-- How far the consumer has read each partition of a topic: it commits with the effects. Delete the rows of a topic that is made anew.
CREATE TABLE IF NOT EXISTS reading (topic text, partition integer, next_offset bigint NOT NULL, PRIMARY KEY (topic, partition));
