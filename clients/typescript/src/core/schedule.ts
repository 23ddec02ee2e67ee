// A schedule, as it is stored. The database checks it, and only the relay reads its cron expression.

import { PostboxError } from "./errors.js";
import { toJson } from "./validate.js";

/**
 * Makes the relay publish an event whenever a cron expression is due. That event has the aggregate type `schedule`, the
 * aggregate id `NAME/DUE_TIME`, and the headers `schedule` and `due_at` (RFC 3339).
 */
export interface Schedule {
  /** Identifies the schedule. It has 1 to 200 letters, digits or the characters `-`, `_`, `.` and `:`. */
  name: string;
  /** Five fields, as in `0 3 * * *`: minute, hour, day, month and weekday. */
  cron: string;
  /** The type of the schedule's events. */
  eventType: string;
  /** A value to write as JSON, like an event's `json`. The default is `{}`. */
  payload?: unknown;
  /** The time zone of `cron`, such as `Europe/Berlin`. The default is `UTC`. */
  zone?: string | undefined;
}

export type ScheduleRow = Record<"name" | "cron" | "eventType" | "json" | "zone", string>;

export function toScheduleRow({ name, cron, eventType, payload = {}, zone = "UTC" }: Schedule): ScheduleRow {
  return { name, cron, eventType, json: toJson(payload), zone };
}

export function noSchedules(database: string): Error {
  return new PostboxError(`${database} has no schedules; hint: store them in PostgreSQL, MySQL or MariaDB`);
}
