// Events that the relay sends as signed requests, to a port of their own.
import { createServer, type IncomingMessage } from "node:http";
import { buffer } from "node:stream/consumers";
import { Webhook, WebhookVerificationError } from "standardwebhooks";

type Headers = Record<string, string>;

/** Gives `apply` each event, for ever. Of what fails the relay is told, and sends it again. */
export function consume(apply: (headers: Headers, payload: string) => Promise<void>) {
  const { WEBHOOK_SECRET = "", EVENTS_PORT = "8081" } = process.env;
  const webhook = new Webhook(WEBHOOK_SECRET);

  async function receive(request: IncomingMessage): Promise<number> {
    try {
      const signed = request.headers as Headers;
      const payload = await buffer(request);
      webhook.verify(payload, signed, { jsonParse: false }); // or it throws
      const headers = Object.fromEntries(Object.entries(signed).map(([name, value]) => [name.replaceAll("-", "_"), value]));
      await apply({ ...headers, event_id: signed["webhook-id"] }, payload.toString()); // the id that was signed
      return 204; // committed: the relay need not send it again
    } catch (error) {
      if (error instanceof WebhookVerificationError) return 401;
      console.error("it will come again:", error);
      return 503;
    }
  }

  const server = createServer(async (request, response) => response.writeHead(await receive(request)).end());
  server.listen(Number(EVENTS_PORT), "127.0.0.1");
}
