-- The rows of the differential test. Every connector reads them all, and its options select the columns.
INSERT INTO outbox (aggregatetype, aggregateid, type, payload, body, blob, loose_key, tenant, small, part, version, flag,
                    ratio, day, at, at3, at0, zoned, zoned3, zoned0, code, markup) VALUES
  ('order', '42', 'placed', '{"a": 1, "b": {"c": [1, 2], "d": null}, "e": [], "f": 12345678.9, "g": 0.00001}', 'text',
   'hi', 'k', 'acme', 1, 0, 1, true, 1.5, '2024-02-29', '2024-02-29 23:59:59.999999', '2024-02-29 23:59:59.12',
   '2024-02-29 23:59:59', '2024-02-29 23:59:59.123456+02', '2024-02-29 23:59:59.12+02', '2024-02-29 23:59:59+02',
   'ab', '<a>1</a>'),
  ('Invoice', E'quote" back\\slash\n\t\x01\x1f\x7f/ é€😀', 'é😀', '{"s": "é😀\n\u001f\"", "big": 12345678901, "t": true}',
   E'é😀\r\x08\x0c', '\x00ff80', '', '', -32768, 4, 2, false, 1e21, '1969-12-31', '2001-02-03 04:05:06',
   '2001-02-03 04:05:06', '1969-12-31 23:59:59', '2024-01-01 00:00:00+00', '1969-12-31 23:59:59+00',
   '0001-01-01 00:00:00+00', 'abcd', 'x'),
  ('order', '', '', '{}', E' \t\n', '', NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL,
   NULL, NULL, NULL),
  ('order', '43', NULL, NULL, NULL, NULL, 'k', 'acme', 0, 3, 1, true, 'NaN', '9999-12-31', '2020-01-01 00:00:00.0005',
   '1960-01-01 00:00:00.001', '1500-01-01 00:00:00', '2024-06-01 12:00:00.1+00', '2024-06-01 12:00:00.999+00', NULL, '', NULL),
  (NULL, '44', 'has no topic', '{"a": 1}', '', 'x', 'k', 'acme', 0, 1, 1, true, -0.001, NULL, NULL, NULL, NULL, NULL,
   NULL, NULL, NULL, NULL);

-- Payloads that exercise the expansion of JSON.
INSERT INTO outbox (aggregatetype, aggregateid, doc)
SELECT 'order', n::text, doc::json FROM unnest(ARRAY[
  '{"z": 1, "a": {"y": "x", "b": [[1], [2, 3]]}, "z": 2}',
  '{"items": [{"a": 1}, {"b": "x", "c": null}, {"c": true}], "none": null, "empty": [], "object": {}}',
  '{"same": [{"a": 1}, null, {"a": 2}]}',
  '{"different": [{"a": 1}, null, {"b": 2}]}',
  '{"nested": [[{"a": {"b": 1}}]], "strings": ["a", null], "zero": -0, "real": 1.0, "e": 1E3, "tiny": -2.5e-9}',
  '{"mixed": [1, 2.5]}',
  '{"widths": [1, 12345678901]}',
  '{"kinds": [1, "a"]}',
  '{"nulls": [null]}',
  '{"inner": [[]]}',
  '{"prices": [{"p": 1}, {"p": 2.5}]}',
  '{"huge": 123456789012345678901234567890}',
  ' {"indented": 1}',
  '[{"a": 1}]',
  '[]',
  '"text"',
  '7',
  'null'
]) WITH ORDINALITY AS docs (doc, n);

-- The usual pattern: the row is deleted in the transaction that inserts it. An update sends nothing.
INSERT INTO outbox (aggregatetype, aggregateid, type, payload, body)
VALUES ('order', 'deleted', 'placed', '{"list": [{"a": 1}, {"a": 2}]}', (SELECT string_agg(md5(n::text), '') FROM generate_series(1, 2000) n));
UPDATE outbox SET type = 'changed' WHERE aggregateid = '42';
DELETE FROM outbox WHERE aggregateid = 'deleted';

SELECT pg_logical_emit_message(true, 'outbox', content) FROM unnest(ARRAY[
  '{"id": "m1", "aggregatetype": "order", "aggregateid": "42", "type": "placed", "payload": {"a": [1], "b": null}}',
  '{"id": 2, "aggregatetype": "Invoice", "aggregateid": 43, "type": null, "payload": "{\"a\": 1}"}',
  '{"id": "m3", "aggregatetype": "order", "aggregateid": null, "type": "x", "payload": null}',
  '{"id": "m4", "aggregateid": "no topic", "type": "x", "payload": {}}',
  'not JSON'
]) AS content;
SELECT pg_logical_emit_message(true, 'other', '{"id": "m9", "aggregatetype": "order", "aggregateid": "1", "payload": 1}');

-- The test recognizes the last row by its id.
INSERT INTO outbox (id, aggregatetype, aggregateid, payload, blob)
VALUES ('ffffffff-ffff-ffff-ffff-ffffffffffff', 'order', 'last', '{}', 'last');
