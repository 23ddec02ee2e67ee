// The shapes of events, as they are published and as they are received.

import { BadMessageError } from "./errors.js";
import { decodeData, type StandardSchema } from "./validate.js";

/** An id is stored as its text, so `42`, `42n` and `"42"` are the same. */
export type Id = string | number | bigint;

/** The settings that typed and untyped events share. */
export interface EventOptions {
  /** A UUID that consumers deduplicate by, so it must be unique. The default is a new UUIDv7. */
  eventId?: string | undefined;
  /** Message headers. They win over the active trace and correlation id. */
  headers?: Readonly<Record<string, string>> | undefined;
  /** The aggregate's version after this event. It must be greater than every number published before. */
  aggregateSeq?: number | bigint | undefined;
  /** Delays delivery by this many milliseconds on the database's clock, or on this host's with MongoDB. */
  delayMs?: number | undefined;
  /** The earliest time of delivery. Set either this or `delayMs`. */
  availableAt?: Date | undefined;
  /** The payload's media type. The default is `application/json`, or `application/octet-stream` for `binary`. */
  contentType?: string | undefined;
  /** A topic or other destination, which overrides the relay's routes. */
  destination?: string | undefined;
  /**
   * Whether to lock the aggregate until the transaction ends. By default, only MySQL locks it. On PostgreSQL, set `true`
   * if writers do not update the aggregate's row. On MySQL, set `false` for a busy aggregate whose events need no order.
   */
  ordered?: boolean | undefined;
}

/** An event without a definition. It has at most one payload, and is a tombstone if it has none. */
export interface UntypedEvent extends EventOptions {
  /** The kind of entity that changed, such as `order`. */
  aggregateType: string;
  /** The id of that entity. Events of one aggregate are delivered in order. */
  aggregateId: Id;
  /** What happened, such as `order.placed`. */
  eventType: string;
  /** The version of the payload's schema. The default is 1. */
  schemaVersion?: number | undefined;
  /** A value to write as JSON. A `bigint` keeps all of its digits. */
  json?: unknown;
  /** JSON text, which is stored byte for byte. */
  jsonText?: string | undefined;
  /** A payload in another format. */
  binary?: Uint8Array | undefined;
}

/** The result of {@link EventDefinition.create}. */
export interface TypedEvent extends EventOptions {
  /** The event's type. */
  readonly definition: EventDefinition<never>;
  /** The data, which is validated when the event is published. */
  readonly data: unknown;
}

/** Anything that can be published. */
export type OutgoingEvent = TypedEvent | UntypedEvent;

/** An event as a consumer receives it. */
export interface Message {
  /** The same for every delivery. Use it as the idempotency key of external calls, which no rollback undoes. */
  readonly eventId: string;
  /** Empty if the producer did not set it. */
  readonly eventType: string;
  /** Empty if the message does not have it. */
  readonly aggregateType: string;
  /** Empty if the message does not have it. */
  readonly aggregateId: string;
  /** The event's number within its aggregate, if the producer set one. */
  readonly aggregateSeq: bigint | null;
  /** The version of the payload's schema. */
  readonly schemaVersion: number;
  /** The payload's media type. */
  readonly contentType: string;
  /** The headers that are not among the fields above. */
  readonly headers: Readonly<Record<string, string>>;
  /** The payload's bytes, or `null` for a tombstone. `parseJson` reads JSON from it. */
  readonly payload: Buffer | null;
}

/** An event type that producers and consumers share. {@link defineEvent} creates it. */
export interface EventDefinition<Input = unknown, Data = unknown, Type extends string = string> {
  /** The event type, such as `order.placed`. */
  readonly eventType: Type;
  /** The aggregate type, such as `order`. */
  readonly aggregateType: string;
  /** The version of the payload's schema. */
  readonly schemaVersion: number;
  /** The validator of the payload. */
  readonly schema: StandardSchema<unknown, Data>;
  /** Returns the id of the aggregate that the data belongs to. */
  aggregateId(data: Data): Id;
  /** Creates an event to publish. Publishing validates `data`, and stores the validator's output. */
  create(data: Input, options?: EventOptions): TypedEvent;
  /**
   * Returns the validated data of a received message.
   *
   * @throws BadMessageError if the message has another type or schema version, or its payload does not fit.
   */
  parse(message: Message): Promise<Data>;
}

/**
 * Defines an event type with any Standard Schema validator.
 *
 * @example
 * const OrderPlaced = defineEvent({
 *   eventType: "order.placed",
 *   aggregateType: "order",
 *   aggregateId: (order) => order.id,
 *   schema: z.object({ id: z.bigint(), total: z.bigint() }),
 * });
 */
export function defineEvent<Input, Data, Type extends string = string>(settings: {
  /** What happened, such as `order.placed`. */
  eventType: Type;
  /** The kind of entity that changed, such as `order`. */
  aggregateType: string;
  /** Returns the id of that entity. */
  aggregateId: (data: NoInfer<Data>) => Id;
  /** Validates the data on both sides. It must accept its own output, written as JSON. */
  schema: StandardSchema<Input, Data>;
  /** The version of the schema. The default is 1. */
  schemaVersion?: number;
}): EventDefinition<Input, Data, Type> {
  const { eventType, schema, schemaVersion = 1 } = settings;
  const definition: EventDefinition<Input, Data, Type> = {
    ...settings,
    schemaVersion,
    create: (data, options) => ({ ...options, definition, data }),
    async parse(message) {
      if (message.eventType !== eventType || message.schemaVersion !== schemaVersion) {
        const found = `${message.eventType}, version ${message.schemaVersion}`;
        throw new BadMessageError(`the message is ${found}, but must be ${eventType}, version ${schemaVersion}`);
      }
      return decodeData(eventType, schema, message.payload);
    },
  };
  return definition;
}
