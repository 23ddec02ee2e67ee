"""What a service with its own consumer loop or a webhook needs."""

import base64
import hashlib
import hmac
import json
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest
from harness import ALL_BYTES, CLIENTS, LARGE, TEXT, b64, unique

ID = "0193abcd-ef00-7001-8002-102030405060"


def once(consumer, event_id):
    return {"do": "once", "consumer": consumer, "event_id": event_id}


def test_an_event_is_new_once_per_consumer(driver):
    consumer = unique()
    assert driver.run(once(consumer, ID), rollback=True) == [True]
    assert driver.run(once(consumer, ID), once(consumer, ID)) == [True, False]
    spellings = [ID, ID.upper(), ID.replace("-", ""), f"{{{ID}}}"]
    assert driver.run(*[once(consumer, spelling) for spelling in spellings]) == [False] * 4
    assert driver.run(once(unique(), ID)) == [True]
    assert driver.error(once(consumer, "")) == "invalid_id"


def test_other_ids_are_stored_as_by_every_library(db, driver):
    consumer, ids = unique(), ["evt_1Nabc", "evt_1nabc", TEXT]
    assert driver.run(*[once(consumer, one) for one in ids * 2]) == [True] * 3 + [False] * 3
    expected = set()
    for one in ids:
        digest = bytearray(hashlib.sha256(one.encode()).digest()[:16])
        digest[6], digest[8] = digest[6] & 0x0F | 0x80, digest[8] & 0x3F | 0x80
        expected.add(uuid.UUID(bytes=bytes(digest)))
    column = "hex(event_id)" if db.kind == "mysql" else "CAST(event_id AS text)"
    assert (
        set(map(uuid.UUID, db.column(f"SELECT {column} FROM postbox.inbox WHERE consumer = %s", consumer))) == expected
    )


def test_of_two_deliveries_at_once_one_is_new(driver, start):
    drivers, consumer = [driver, start()], unique()
    with ThreadPoolExecutor() as pool:
        for number in range(10):
            step = once(consumer, str(number))
            assert sorted(pool.map(lambda one, step=step: one.run(step)[0], drivers)) == [False, True]


def test_the_version_guards(driver):
    aggregate = {"consumer": unique(), "aggregate_type": "order", "aggregate_id": TEXT}

    def in_order(seq):
        return {"do": "in_order", **aggregate, "seq": str(seq), "event_id": str(uuid.UUID(int=seq + 1))}

    def newer(seq):
        return {"do": "newer", **aggregate, "seq": str(seq)}

    assert driver.run(*map(in_order, [2, 1, 1, 2, 4])) == ["gap", "apply", "duplicate", "apply", "gap"]
    assert driver.run(*map(newer, [2, LARGE - 1, LARGE - 1, 5])) == [False, True, False, False]
    assert driver.run(in_order(LARGE)) == ["apply"]
    assert driver.error(in_order(0)) == "invalid_id"


PAYLOAD = f'{{"total":  {LARGE}, "sum": 1.10}}'
ATTRIBUTES = {
    "specversion": "1.0",
    "id": ID,
    "type": "order.placed",
    "source": "/order",
    "subject": "Zoë 42%",
    "schemaversion": "2",
    "sequence": str(LARGE),
}
PLAIN = {
    "event_id": ID,
    "event_type": "order.placed",
    "aggregate_type": "order",
    "schema_version": "2",
    "aggregate_seq": str(LARGE),
}
STRUCTURED = {"content-type": "application/cloudevents+json"}


def document(rest):
    return json.dumps({**ATTRIBUTES, "schemaversion": 2})[:-1] + rest + "}"


MESSAGES = {
    "plain": (PLAIN, PAYLOAD, "Zoë 42%"),
    "debezium": ({**PLAIN, "id": ID}, PAYLOAD, "Zoë 42%"),
    "webhook": (
        {name.replace("_", "-").title(): value for name, value in {**PLAIN, "aggregate_id": quote("Zoë 42%")}.items()},
        PAYLOAD,
        None,
    ),
    "binary": ({f"ce_{name}": value for name, value in ATTRIBUTES.items()}, PAYLOAD, "Zoë 42%"),
    "binary webhook": ({f"ce-{name}": quote(value) for name, value in ATTRIBUTES.items()}, PAYLOAD, None),
    "structured": (STRUCTURED, document(f', "datacontenttype": "application/json", "data": {PAYLOAD}'), None),
}


@pytest.mark.messages
@pytest.mark.parametrize("envelope", MESSAGES)
def test_every_envelope_decodes_to_the_same_event(driver, envelope):
    headers, body, key = MESSAGES[envelope]
    found = driver.ok("decode", headers={**headers, "tenant": "acme"}, body=b64(body.encode()), key=key)
    expected = {**PLAIN, "schema_version": 2, "aggregate_id": "Zoë 42%", "content_type": "application/json"}
    assert {name: found[name] for name in expected} == expected
    assert json.loads(base64.b64decode(found["binary"])) == json.loads(PAYLOAD)
    assert found["headers"]["tenant"] == "acme"


@pytest.mark.messages
def test_a_webhooks_id_is_the_one_that_is_signed(driver):
    """Otherwise a captured request could be applied again under another id."""
    signed = {"webhook_id": "forged", "Webhook-Id": ID, "event-type": "a"}
    for headers in [signed, {**signed, "event-id": ID}]:
        assert driver.ok("decode", headers=headers, body=b64(b"{}"))["event_id"] == ID
    for name in ["event-id", "event_id", "ce-id"]:
        assert driver.ask("decode", headers={**signed, name: "forged"}, body=b64(b"{}")).get("error") == "bad_message"
    # On Kafka, the header is the application's own.
    assert driver.ok("decode", headers={**PLAIN, "webhook-id": "own"}, body=b64(b"{}"), key="1")["event_id"] == ID


@pytest.mark.messages
def test_a_webhooks_headers_keep_their_text(driver, request):
    """Go's HTTP server passes header bytes on. The other languages' servers read them as Latin-1."""
    name = "transação.concluída"
    misread = [] if request.config.getoption("library") == "go" else [name.encode().decode("latin-1")]
    for received in [name, *misread]:
        found = driver.ok("decode", headers={"webhook-id": ID, "event-type": received}, body=b64(b"{}"))
        assert found["event_type"] == name


@pytest.mark.messages
def test_binary_payloads_tombstones_and_bad_messages(driver):
    def decode(headers, body):
        return driver.ask("decode", headers=headers, body=b64(body))

    found = decode({"event_id": "evt_1", "content_type": "image/png"}, ALL_BYTES)["ok"]
    assert (found["binary"], found["content_type"], found["schema_version"]) == (b64(ALL_BYTES), "image/png", 1)
    with_bytes = document(f', "datacontenttype": "image/png", "data_base64": "{b64(ALL_BYTES)}"')
    assert decode(STRUCTURED, with_bytes.encode())["ok"]["binary"] == b64(ALL_BYTES)
    assert decode(STRUCTURED, document("").encode())["ok"].get("binary") is None
    assert decode({**PLAIN, "tombstone": "true"}, b"")["ok"].get("binary") is None
    for headers, body in [
        ({}, b"{}"),
        ({"event_id": ""}, b"{}"),
        ({**PLAIN, "aggregate_seq": "seven"}, b"{}"),
        ({**PLAIN, "schema_version": "2x"}, b"{}"),
        (STRUCTURED, b"{not json"),
        (STRUCTURED, b"[]"),
    ]:
        assert decode(headers, body).get("error") == "bad_message", (headers, body)


@pytest.mark.messages
def test_only_a_fresh_and_correct_signature_passes(driver):
    key, other = b"k" * 32, b"o" * 32

    def signed(keys, age_s=0):
        at = int(time.time()) - age_s
        signatures = [b64(hmac.digest(one, f"{ID}.{at}.".encode() + ALL_BYTES, "sha256")) for one in keys]
        signature = " ".join(f"v1,{one}" for one in signatures)
        return {"Webhook-Id": ID, "webhook-timestamp": str(at), "webhook-signature": signature}

    def verify(headers, keys=(key,), body=ALL_BYTES):
        return driver.ask("verify", secrets=[f"whsec_{b64(one)}" for one in keys], headers=headers, body=b64(body))

    for reply in [verify(signed([key])), verify(signed([other, key])), verify(signed([key]), [other, key])]:
        assert reply == {"ok": True}
    for headers in [
        {},
        signed([]),
        signed([other]),
        signed([key], 600),
        signed([key], -600),
        {**signed([key]), "Webhook-Id": "another"},
        {**signed([key]), "webhook-timestamp": "soon"},
        {**signed([key]), "webhook-signature": "v1, v1,!! v1"},
    ]:
        assert verify(headers).get("error") == "bad_signature", headers
    assert verify(signed([key]), body=b"changed").get("error") == "bad_signature"
    assert "error" in verify(signed([b""]), [b""]), "an unset secret must not verify anything"


@pytest.mark.messages
def test_the_schema_is_the_one_that_postbox_prints(driver):
    scripts = sorted(CLIENTS.glob("go/schema/*/*.sql"))
    assert scripts
    for script in scripts:
        assert driver.ok("schema", database=script.parent.name, part=script.stem) == script.read_text()
    assert "error" in driver.ask("schema", database="sqlite", part="queue")
