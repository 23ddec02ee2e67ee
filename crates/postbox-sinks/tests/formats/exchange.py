"""Values at the edges of each type, and the exchange with src/schemas/property_tests.rs."""

import base64
import json
import math
import random
import struct
import sys

TEXTS = ["", "a", "NaN", "test", "A", "2026-01-31", "1.5", "Zoë \U0001f4ee", '\0"\\\n', "x" * 200]


def run(check):
    for seed in range(int(sys.argv[1])):
        random.seed(seed)
        try:
            check()
        except Exception:
            print(f"seed {seed} fails", file=sys.stderr)
            raise


def convert(schema, payload, data):
    """Lets postbox encode the payload and decode the data. Each result has the key "Ok" or "Err"."""
    print(json.dumps({"schema": schema, "payload": payload, "data": base64.b64encode(data).decode()}), flush=True)
    reply = json.loads(input())
    return reply["encoded"], reply["decoded"]


def between(low, high):
    return random.choice([low, high, 0, max(low, -1), 1, random.randint(low, high)])


def signed(bits):
    return between(-(2 ** (bits - 1)), 2 ** (bits - 1) - 1)


def narrow(number):
    return struct.unpack("f", struct.pack("f", number))[0]


def real(bits):
    arbitrary = struct.unpack("f" if bits == 32 else "d", random.randbytes(bits // 8))[0]
    limits = [1e-45, 3.4028234e38] if bits == 32 else [5e-324, sys.float_info.max]
    number = random.choice([0.0, -0.0, 0.1, 19.99, math.inf, -math.inf, math.nan, arbitrary, *limits])
    if math.isnan(number):
        return math.nan
    return narrow(number) if bits == 32 else number


def some(make):
    return [make() for _ in range(random.randrange(4))]
