-- Subscriptions. The stream `main` delivers to every subscribed consumer, if its sink is the queue or it has none.

-- Subscribes a consumer. A new consumer gets the default policy, and an existing one keeps its own.
CREATE FUNCTION {schema}.subscribe(consumer text)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_column
BEGIN
  -- `main` is the name of the stream, and commands take either kind of name.
  IF subscribe.consumer IS NULL
    OR subscribe.consumer ~ '^$|^\s|\s$|[[:cntrl:]]'
    OR subscribe.consumer = 'main'
    OR octet_length(subscribe.consumer) > 100
  THEN
    RAISE EXCEPTION 'consumer is %, but must be a name of 1 to 100 bytes other than main',
      quote_nullable(left(subscribe.consumer, 200))
      USING ERRCODE = 'PB012', HINT = 'Use the name that the worker uses, without spaces around it.';
  END IF;

  -- The lower ids are for inherited events.
  INSERT INTO {schema}.queue_receiver (consumer, last_id)
  VALUES (subscribe.consumer, 100000000000)
  ON CONFLICT DO NOTHING;

  INSERT INTO {schema}.queue_consumer AS c
    (consumer, attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks, recognition, is_subscribed, is_new)
  VALUES (subscribe.consumer, 300, 1000, 300000, 5000, true, 'whole', true, true)
  ON CONFLICT (consumer) DO UPDATE
  SET is_subscribed = true
  WHERE c.is_subscribed IS NOT TRUE;
END $body$;

-- Ends a subscription. The consumer keeps the events that it has already received.
CREATE FUNCTION {schema}.unsubscribe(consumer text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  UPDATE {schema}.queue_consumer c
  SET is_subscribed = CASE WHEN c.is_subscribed IS NOT NULL THEN false END
  WHERE c.consumer = unsubscribe.consumer;

  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(left(unsubscribe.consumer, 200))
      USING ERRCODE = 'PB011', HINT = '`postbox status` lists the consumers.';
  END IF;
END $body$;
