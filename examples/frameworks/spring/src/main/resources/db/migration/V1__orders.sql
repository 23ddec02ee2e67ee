CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer text NOT NULL, total integer NOT NULL);
CREATE TABLE invoices (order_id bigint PRIMARY KEY, total integer NOT NULL);
