"""A TCP proxy in front of the tests' database, whose connections go silent on cue."""

import contextlib
import select
import socket
import threading
from typing import NamedTuple
from urllib.parse import urlparse

# The flag CLIENT_SSL, in the second byte of the capabilities in MySQL's greeting.
OFFERS_TLS = 0x08
# The connection's id, the start of the salt, a filler and the capabilities' first byte follow the server's version.
BYTES_AFTER_VERSION = 4 + 8 + 1 + 1


def read_mysql_greeting(server: socket.socket) -> bytes:
    """Removes the offer of TLS. Many drivers accept it by default, and the proxy could then read no statement."""
    header = server.recv(4, socket.MSG_WAITALL)
    greeting = bytearray(server.recv(int.from_bytes(header[:3], "little"), socket.MSG_WAITALL))

    greeting[greeting.index(0) + 1 + BYTES_AFTER_VERSION] &= ~OFFERS_TLS
    return header + greeting


class Cue(NamedTuple):
    """The client's message that comes `offset` messages after a connection's first one with `marker`."""

    marker: bytes
    offset: int
    reaches_server: bool


class Proxy:
    """Each cue silences one connection. Both of its ends stay open, so the server keeps its transaction."""

    def __init__(self, url, cues):
        self.server = urlparse(url)
        self.cues = set(cues)
        self.markers = {cue.marker for cue in self.cues}
        self.lock = threading.Lock()
        self.closed = threading.Event()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = url.replace(f":{self.server.port}/", f":{self.listener.getsockname()[1]}/")
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with self.listener, contextlib.suppress(OSError):  # `close` ends the wait with an error
            while True:
                client, _ = self.listener.accept()
                threading.Thread(target=self.serve, args=[client], daemon=True).start()

    def serve(self, client):
        server = socket.create_connection((self.server.hostname, self.server.port))
        with client, server, contextlib.suppress(ConnectionError):
            for end in [client, server]:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self.server.scheme == "mysql":
                client.sendall(read_mysql_greeting(server))
            self.forward(client, server)

    def forward(self, client, server):
        offsets = {}
        while True:
            source = select.select([client, server], [], [])[0][0]
            data = source.recv(1 << 16)
            if not data:
                return
            if source is server:
                client.sendall(data)
                continue

            seen = {marker: 0 for marker in self.markers if marker in data}
            offsets = seen | {marker: offset + 1 for marker, offset in offsets.items()}
            cue = self.take_cue(offsets)
            if not cue or cue.reaches_server:
                server.sendall(data)
            if cue:
                self.closed.wait()
                return

    def take_cue(self, offsets):
        with self.lock:
            cue = next((cue for cue in self.cues if offsets.get(cue.marker) == cue.offset), None)
            self.cues.discard(cue)
            return cue

    def close(self):
        self.closed.set()
        self.listener.shutdown(socket.SHUT_RDWR)
