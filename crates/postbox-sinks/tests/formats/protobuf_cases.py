"""Compares postbox with Google's library on generated schemas and values. Usage: protobuf_cases.py SEEDS"""

import base64
import random
import re
import sysconfig
import tempfile
from pathlib import Path

from exchange import TEXTS, between, convert, real, run, signed, some
from google.protobuf import descriptor_pb2, json_format, message_factory
from grpc_tools import protoc

PACKAGES = Path(sysconfig.get_path("purelib"))
KEYS = [base + bits for base in ["int", "uint", "sint", "fixed", "sfixed"] for bits in ["32", "64"]] + [
    "bool",
    "string",
]
WELL_KNOWN = "Timestamp Duration Struct Int64Value FloatValue BytesValue".split()
COMMON = """CalendarPeriod Color Date DateTime DayOfWeek Decimal Expr Fraction Interval LatLng LocalizedText Money Month
    PhoneNumber PostalAddress Quaternion TimeOfDay""".split()
TYPES = [*KEYS, "float", "double", "bytes", "State", "Root", "Part"] * 2
TYPES += [f"google.protobuf.{name}" for name in WELL_KNOWN] + [f"google.type.{name}" for name in COMMON]
IMPORTS = [f"google/protobuf/{name}.proto" for name in ["timestamp", "duration", "struct", "wrappers"]]
IMPORTS += [str(path.relative_to(PACKAGES)) for path in sorted(PACKAGES.glob("google/type/*.proto"))]


def new_fields(syntax):
    lines = []
    for number in random.sample([1, 3, 5, 15, 17, 2047, 2**29 - 2], random.randint(1, 6)):
        kind = random.choice(TYPES)
        field = f"field_n{number} = {number};"
        forms = [
            f"optional {kind} {field}",
            f"repeated {kind} {field}",
            f"map<{random.choice(KEYS)}, {kind}> {field}",
            f"oneof choice{number} {{ {kind} {field} {random.choice(TYPES)} other{number} = {number + 1}; }}",
        ]
        lines.append(random.choice(forms + [f"{kind} {field}"] * (2 if syntax == "proto3" else 0)))
    return "\n".join(lines)


def new_schema():
    syntax = random.choice(["proto2", "proto3"])
    imports = "".join(f'import public "{name}";' for name in IMPORTS)
    return f"""syntax = "{syntax}"; {imports}
        message Root {{ {new_fields(syntax)} }}
        message Part {{ {new_fields(syntax)} }}
        enum State {{ NONE = 0; OPEN = 1; BELOW = -2147483648; ABOVE = 2147483647; }}"""


def compile_root(schema):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "root.proto").write_text(schema)
        paths = [f"-I{path}" for path in [folder, PACKAGES, PACKAGES / "grpc_tools/_proto"]]
        assert protoc.main(["protoc", *paths, "--include_imports", f"-o{folder}/set", "root.proto"]) == 0
        files = descriptor_pb2.FileDescriptorSet.FromString(Path(folder, "set").read_bytes()).file
    return message_factory.GetMessages(files)["Root"]


def new_scalar(field):
    kind = descriptor_pb2.FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_")
    match kind:
        case "ENUM":
            return random.choice(field.enum_type.values).number
        case "BOOL":
            return random.random() < 0.5
        case "STRING":
            return random.choice(TEXTS)
        case "BYTES":
            return random.randbytes(random.randrange(5))
        case "FLOAT" | "DOUBLE":
            return real(32 if kind == "FLOAT" else 64)
    bits = int(kind[-2:])
    return between(0, 2**bits - 1) if kind.startswith(("UINT", "FIXED")) else signed(bits)


def fill(message, depth):
    message.SetInParent()
    match message.DESCRIPTOR.name:
        case "Timestamp":
            message.seconds = between(-62_135_596_800, 253_402_300_799)
            message.nanos = between(0, 999_999_999)
        case "Duration":
            sign = random.choice([1, -1])
            message.seconds = sign * between(0, 315_576_000_000)
            message.nanos = sign * between(0, 999_999_999)
        case "FloatValue":
            message.value = real(32) or 0.0  # a stated limit: a wrapper loses the sign of -0.0
        case "Struct":
            message.update(dict(some(lambda: (random.choice(TEXTS), random.choice([None, 0.1, "", [False, {}]])))))
        case _:
            for field in message.DESCRIPTOR.fields:
                if depth > 0 and random.random() < 0.8:
                    fill_field(message, field, depth - 1)


def fill_field(message, field, depth):
    target = getattr(message, field.name)
    if field.message_type and field.message_type.GetOptions().map_entry:
        key_field, value_field = field.message_type.fields
        for key in some(lambda: new_scalar(key_field)):
            if value_field.message_type:
                fill(target[key], depth)
            else:
                target[key] = new_scalar(value_field)
    elif field.is_repeated:
        some(lambda: fill(target.add(), depth) if field.message_type else target.append(new_scalar(field)))
    elif field.message_type:
        fill(target, depth)
    else:
        setattr(message, field.name, new_scalar(field))


def canonical(message):
    return message.SerializeToString(deterministic=True)


def check():
    schema = new_schema()
    root = compile_root(schema)
    message = root()
    fill(message, 3)

    payload = json_format.MessageToJson(message, indent=None, preserving_proto_field_name=random.random() < 0.5)
    encoded, decoded = convert(schema, payload, b"\0" + canonical(message))
    context = (schema, payload, encoded, decoded)
    assert "Ok" in encoded and "Ok" in decoded, context

    assert canonical(root.FromString(base64.b64decode(encoded["Ok"])[1:])) == canonical(message), context

    # Google's parser refuses the shortest form of the largest float, which its own printer writes too.
    text = re.sub(r"3\.4028235e\+?38", "3.4028234e38", decoded["Ok"])
    assert canonical(json_format.Parse(text, root())) == canonical(message), context


run(check)
