// Runs a handler inside a test's transaction, and refuses what a worker refuses.

import { endedEarly } from "../sql/failure.js";
import { Lifetime } from "./lifetime.js";

/** How a database guards the test's transaction. */
export interface Rehearsal<Tx> {
  handle(lifetime: Lifetime): Tx;
  run(text: string): Promise<unknown>;
  /** Makes the database refuse a commit. */
  guard?: (name: string) => string;
  /** Fails unless the transaction is intact. */
  check: (name: string) => string;
}

let rehearsals = 0;

export async function rehearse<Tx>(rehearsal: Rehearsal<Tx>, work: (tx: Tx) => Promise<void>): Promise<void> {
  rehearsals += 1;
  const name = `postbox_test_${rehearsals}`;
  const lifetime = new Lifetime();

  await rehearsal.run(`SAVEPOINT ${name}`);
  if (rehearsal.guard) await rehearsal.run(rehearsal.guard(name));

  try {
    await work(rehearsal.handle(lifetime)).finally(() => {
      lifetime.end();
    });
    await rehearsal.run(rehearsal.check(name)).catch((cause: unknown) => {
      throw endedEarly(cause);
    });
  } catch (error) {
    await rehearsal.run(`ROLLBACK TO SAVEPOINT ${name}`).catch(() => undefined);
    throw error;
  }
}
