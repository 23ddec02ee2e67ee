CREATE TABLE IF NOT EXISTS orders (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer varchar(200) NOT NULL, total bigint NOT NULL);
CREATE TABLE IF NOT EXISTS spent (customer varchar(200) PRIMARY KEY, total numeric NOT NULL);
