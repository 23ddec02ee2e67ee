// Runs a Standard Schema validator on the data of a typed event, when it is published and when it is received.

import { BadMessageError, InvalidEventError } from "./errors.js";
import { parseJson, stringifyJson } from "./json.js";
import { andThen, type MaybePromise } from "./maybe-async.js";

/** The part of [Standard Schema](https://standardschema.dev) that postbox uses. Zod, Valibot and ArkType have it. */
export interface StandardSchema<Input = unknown, Output = Input> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Result<Output> | Promise<Result<Output>>;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

type Result<Output> = { readonly value: Output; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** Returns the validator's output and its JSON. Consumers validate that JSON again, and must get the same output. */
export function encodeData<Data>(
  eventType: string,
  schema: StandardSchema<unknown, Data>,
  input: unknown,
): MaybePromise<{ data: Data; json: string }> {
  return andThen(schema["~standard"].validate(input), (result) => {
    if (result.issues) {
      const problems = result.issues.map((issue) => `${pathText(issue)}: ${issue.message}`).join("; ");
      throw new InvalidEventError(`the data of ${eventType} is invalid: ${problems}`, { cause: result.issues });
    }
    const json = toJson(result.value);
    return andThen(validateJson(schema, { root: parseJson(json) }), (received) => {
      if (!received.issues && toJson(received.value) === json) return { data: result.value, json };
      const where = received.issues ? ` at ${pathsText(received.issues)}` : "";
      throw new InvalidEventError(
        `a consumer could not read ${eventType} back from its JSON${where}; hint: the schema must accept its own ` +
          "output as JSON and leave it unchanged, which z.date() does not; see docs/libraries/typescript.md",
        { cause: received.issues },
      );
    });
  });
}

/** The error's message goes to logs, so it omits the validator's messages, which may quote the payload. */
export async function decodeData<Data>(
  eventType: string,
  schema: StandardSchema<unknown, Data>,
  payload: Uint8Array | null,
): Promise<Data> {
  let root: unknown;
  try {
    root = parseJson(payload);
  } catch {
    throw new BadMessageError(`the payload of ${eventType} is not JSON`);
  }
  const result = await validateJson(schema, { root });
  if (!result.issues) return result.value;
  const message = `the payload of ${eventType} does not fit its schema at ${pathsText(result.issues)}`;
  throw new BadMessageError(message, { cause: result.issues });
}

export function toJson(value: unknown): string {
  try {
    return stringifyJson(value);
  } catch (cause) {
    const reason = cause instanceof Error ? `: ${cause.message}` : "";
    throw new InvalidEventError(`the data cannot be written as JSON${reason}`, { cause });
  }
}

/**
 * JSON does not say whether 10 was a `number` or a `bigint`. An integer that the validator rejects as the former is
 * therefore offered again as the latter.
 */
function validateJson<Data>(
  schema: StandardSchema<unknown, Data>,
  holder: { root: unknown },
  earlier: readonly Issue[] = [],
): MaybePromise<Result<Data>> {
  return andThen(schema["~standard"].validate(holder.root), (result) => {
    if (!result.issues) return result;
    const widened = result.issues.filter((issue) => widen(holder, ["root", ...keysOf(issue)]));
    if (widened.length > 0) return validateJson(schema, holder, [...earlier, ...widened]);
    // If neither form passes, either complaint can be the real one.
    const paths = new Set(result.issues.map(pathText));
    return { issues: [...earlier.filter((issue) => paths.has(pathText(issue))), ...result.issues] };
  });
}

/** Replaces the integer at this path with a `bigint`, and returns whether there was one. */
function widen(parent: unknown, [key, ...rest]: PropertyKey[]): boolean {
  if (typeof parent !== "object" || parent === null || key === undefined || !Object.hasOwn(parent, key)) return false;
  const value: unknown = Reflect.get(parent, key);
  if (rest.length > 0) return widen(value, rest);
  return typeof value === "number" && Number.isSafeInteger(value) && Reflect.set(parent, key, BigInt(value));
}

function keysOf(issue: Issue): PropertyKey[] {
  return Array.from(issue.path ?? [], (segment) => (typeof segment === "object" ? segment.key : segment));
}

function pathText(issue: Issue): string {
  return ["data", ...keysOf(issue)].map(String).join(".");
}

function pathsText(issues: readonly Issue[]): string {
  return [...new Set(issues.map(pathText))].join(", ");
}
