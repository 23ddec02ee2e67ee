"""Events that the relay sends as signed requests, to a port of their own."""

import os
import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from standardwebhooks import Webhook, WebhookVerificationError


def consume(apply):
    """Calls apply(headers, payload) for each event, for ever. Of what fails the relay is told, and sends it again."""
    webhook = Webhook(os.environ["WEBHOOK_SECRET"])

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            payload = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            signed = {name.lower(): value for name, value in self.headers.items()}
            headers = {name.replace("-", "_"): value for name, value in signed.items()}
            try:
                webhook.verify(payload, signed, json_parse=False)
                apply(headers | {"event_id": signed["webhook-id"]}, payload)  # the id that was signed
                self.send_response(HTTPStatus.NO_CONTENT)  # committed: the relay need not send it again
            except WebhookVerificationError:
                self.send_response(HTTPStatus.UNAUTHORIZED)
            except Exception as error:
                print(f"it will come again: {error!r}", file=sys.stderr)
                self.send_response(HTTPStatus.SERVICE_UNAVAILABLE)
            self.end_headers()

        def log_message(self, *args):
            """Not a line for each event."""

    address = ("127.0.0.1", int(os.environ.get("EVENTS_PORT", "8081")))
    ThreadingHTTPServer(address, Receiver).serve_forever()
