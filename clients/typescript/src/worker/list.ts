// The types that a handler of lists names, and the elements that it gets.

import type { EventDefinition } from "../core/event.js";
import type { QueuedEvent } from "../sql/store.js";

/** A defined event, or the name of an event type in schema version 1 with any payload. */
export type BatchType = EventDefinition<never> | string;

/**
 * An element of a handler's list. A defined event has its validated `data`. Comparing `eventType` narrows a list of
 * several types.
 *
 * @example
 * function index(events: BatchEvent<typeof OrderPlaced | "cart.emptied">[]): Promise<void>;
 */
export type BatchEvent<Type extends BatchType> = Type extends string
  ? QueuedEvent & { readonly eventType: Type }
  : Type extends EventDefinition<never, infer Data, infer Name>
    ? QueuedEvent & { readonly eventType: Name; readonly data: Data }
    : never;

export type Route = Pick<QueuedEvent, "eventType" | "schemaVersion">;

export function routeOf(type: BatchType): Route {
  return typeof type === "string" ? { eventType: type, schemaVersion: 1 } : type;
}

/** Adds the validated `data` to each event of a defined type. */
export async function decodeList<Type extends BatchType>(
  types: readonly Type[],
  events: readonly QueuedEvent[],
): Promise<BatchEvent<Type>[]> {
  const definitions = types.filter((type: BatchType) => typeof type !== "string") as EventDefinition<never>[];
  const list: unknown[] = [];

  for (const event of events) {
    const definition = definitions.find(
      ({ eventType, schemaVersion }) => eventType === event.eventType && schemaVersion === event.schemaVersion,
    );
    list.push(definition ? { ...event, data: await definition.parse(event) } : event);
  }
  return list as BatchEvent<Type>[];
}
