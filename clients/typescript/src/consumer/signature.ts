// Verifies the signature of the webhook sink, which follows the Standard Webhooks specification.

import { createHmac, timingSafeEqual } from "node:crypto";
import { BadSignatureError } from "../core/errors.js";
import { bytesOf, fromBase64, headerEntries, type MessageHeaders, webhookHeader } from "./headers.js";

const TOLERANCE_S = 5 * 60;
/** The relay accepts no shorter key. */
const KEY_BYTES_MIN = 16;

/**
 * Checks that a webhook was signed with one of the secrets, within five minutes of now.
 *
 * @param secrets Each has the form `whsec_BASE64`. Pass the old and the new one during a rotation.
 * @param request.body The bytes as they arrived, before any JSON parser.
 * @throws BadSignatureError if the request is not authentic, or TypeError if a secret is missing or malformed.
 */
export function verifySignature(
  secrets: string | readonly string[],
  request: { headers: MessageHeaders; body: string | Uint8Array },
): void {
  const keys = [secrets].flat().flatMap(keysOf);
  if (keys.length === 0) throw new TypeError("there is no webhook secret; hint: pass the relay's secret");
  const body = bytesOf(request.body);
  const headers = headerEntries(request.headers);
  const id = webhookHeader(headers, "id");
  const timestamp = webhookHeader(headers, "timestamp");
  const signatures = webhookHeader(headers, "signature");
  if (!id || !timestamp || !signatures) {
    throw new BadSignatureError("the request lacks webhook-id, webhook-timestamp or webhook-signature");
  }
  if (!/^\d+$/.test(timestamp) || Math.abs(Date.now() / 1000 - Number(timestamp)) > TOLERANCE_S) {
    throw new BadSignatureError("webhook-timestamp is not within five minutes of now; hint: check both clocks");
  }
  const offered = signatures.split(" ").map((signature) => Buffer.from(signature));
  for (const key of keys) {
    const digest = createHmac("sha256", key).update(`${id}.${timestamp}.`).update(body).digest("base64");
    const expected = Buffer.from(`v1,${digest}`);
    if (offered.some((one) => one.length === expected.length && timingSafeEqual(one, expected))) return;
  }
  throw new BadSignatureError("no signature matches; hint: check the secret, and pass the body as it arrived");
}

/** As in the relay's secret file, one text can hold several secrets. */
function keysOf(secrets: unknown): Buffer[] {
  return (typeof secrets === "string" ? secrets.trim().split(/\s+/) : [""]).map((secret) => {
    const key = fromBase64(secret.replace(/^whsec_/, ""));
    if (key && key.length >= KEY_BYTES_MIN) return key;
    throw new TypeError(`a webhook secret must be whsec_ and at least ${KEY_BYTES_MIN} bytes in base64`);
  });
}
