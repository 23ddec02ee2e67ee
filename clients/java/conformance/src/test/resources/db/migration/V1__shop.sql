CREATE TABLE orders (id bigint PRIMARY KEY, total bigint NOT NULL);
-- The tests use the number 13 to make a write fail.
CREATE TABLE invoices (order_id bigint PRIMARY KEY CHECK (order_id <> 13), total bigint NOT NULL);
