"""Reads or writes a Kafka topic with Confluent's serializers.

Usage: confluent.py read BROKERS REGISTRY TOPIC COUNT
       confluent.py write BROKERS REGISTRY TOPIC EVENTS

The header `event_type` starts with the format. EVENTS is a JSON list of formats and payloads.
"""

import base64
import importlib
import json
import subprocess
import sys
import uuid
from datetime import datetime
from decimal import Decimal
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient, topic_record_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import json_format

verb, brokers, url, topic, argument = sys.argv[1:]
here = Path(__file__).parent
registry = SchemaRegistryClient({"url": url})
context = SerializationContext(topic, MessageField.VALUE)
strategy = {"subject.name.strategy": topic_record_subject_name_strategy}

subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{here}", "--python_out=.", "order.proto"], check=True)
sys.path.insert(0, ".")
Order = importlib.import_module("order_pb2").Order


def decode(kind, data):
    if kind == "avro":
        return AvroDeserializer(registry, conf=strategy)(data, context)
    if kind == "json":
        return JSONDeserializer(None, schema_registry_client=registry, conf=strategy)(data, context)
    return json_format.MessageToDict(ProtobufDeserializer(Order, {"use.deprecated.format": False})(data, context))


def encode(kind, text):
    if kind == "json":
        return JSONSerializer((here / "order.json").read_text(), registry, conf=strategy)(json.loads(text), context)
    if kind == "protobuf":
        return ProtobufSerializer(Order, registry, strategy)(json_format.Parse(text, Order()), context)
    order = json.loads(text, parse_float=Decimal)
    order.update(at=datetime.fromisoformat(order["at"]), mark=base64.b64decode(order["mark"]))
    return AvroSerializer(registry, (here / "order.avsc").read_text(), conf=strategy)(order, context)


if verb == "read":
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": "none", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, 0, 0)])
    for message in consumer.consume(int(argument), 120):
        kind = dict(message.headers())["event_type"].decode().split(".")[0]
        print(json.dumps({"value": decode(kind, message.value()), "bytes": message.value().hex()}, default=str))
else:
    producer = Producer({"bootstrap.servers": brokers})
    key = AvroSerializer(registry, '"string"')("Zoë", SerializationContext(topic, MessageField.KEY))
    for kind, text in json.loads(argument):
        producer.produce(topic, encode(kind, text), key, headers={"event_id": str(uuid.uuid4()), "event_type": kind})
    sys.exit(producer.flush(120))
