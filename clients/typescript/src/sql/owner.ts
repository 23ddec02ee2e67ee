// Judges a failed call of `check_owner`, which keeps two installations on one MySQL server out of each other's events.

import { NotInstalledError } from "../core/errors.js";
import { describe, errno, sqlstate } from "./failure.js";

const PROCEDURE_MISSING = 1305;
/** The user may not call the procedure, or its definer was dropped (two errors). */
const PROCEDURE_DENIED = new Set<unknown>([1370, 1449, 1045]);
const HINT =
  "run postbox setup and GRANT EXECUTE ON PROCEDURE postbox.check_owner to this user, " +
  "or run postbox repair if its definer was dropped, " +
  'or set the schema to "postbox" to skip this check';

/** The check could not run, so the schema may belong to another installation. */
export class OwnerUnknownError extends NotInstalledError {}

/** Whether the outbox is older than the procedure, or the schema has no outbox. */
export function lacksOwnerCheck(error: unknown): boolean {
  return errno(error) === PROCEDURE_MISSING;
}

/** Adds the hint if the procedure could not run. Pass only the call's own error, because a failed login is also 1045. */
export function explainOwnerCheck(error: unknown): unknown {
  if (!PROCEDURE_DENIED.has(errno(error))) return error;

  return new OwnerUnknownError(`${describe(error)}; hint: ${HINT}`, { code: sqlstate(error), cause: error });
}
