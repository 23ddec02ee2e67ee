// Reads what an application has thrown. That can be any value, and a getter or a proxy can throw at each access.

/** Returns undefined if the property cannot be read. */
export function read(thrown: unknown, name: string): unknown {
  try {
    return (thrown as Record<string, unknown> | null | undefined)?.[name];
  } catch {
    return undefined;
  }
}

export function readText(thrown: unknown, name: string): string | undefined {
  const value = read(thrown, name);
  return typeof value === "string" && value !== "" ? value : undefined;
}

/** `instanceof` throws for a revoked proxy. */
export function isA(thrown: unknown, type: abstract new (...args: never[]) => unknown): boolean {
  try {
    return thrown instanceof type;
  } catch {
    return false;
  }
}

/** The name of the value's class, or else its `typeof`. */
export function classOf(thrown: unknown): string {
  return readText(read(thrown, "constructor"), "name") ?? typeof thrown;
}
