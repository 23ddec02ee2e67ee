// Doubtful code gets one warning for each place, and is refused in strict mode.

/** ORMs put dozens of frames between the application and the driver. */
const FRAMES_MAX = 100;
const LOCATION = /^ +at (?:async )?(?:.*? \()?(.+:\d+:\d+)\)?$/gm;

export class Strictness {
  readonly #warned = new Set<string>();

  constructor(readonly isStrict = false) {}

  warnOnce(message: string, warn: (message: string) => void = warnOnConsole): void {
    if (this.#warned.has(message)) return;

    this.#warned.add(message);
    warn(message);
  }
}

export function warnOnConsole(message: string): void {
  console.warn(`postbox: ${message}`);
}

/** Returns `FILE:LINE:COLUMN` of the application's innermost call. The stack of a lazy query may have none. */
export function placeInCode(): string | undefined {
  const limit = Error.stackTraceLimit;
  Reflect.set(Error, "stackTraceLimit", FRAMES_MAX);
  const { stack = "" } = new Error();
  Reflect.set(Error, "stackTraceLimit", limit);

  const [own = "", ...callers] = Array.from(stack.matchAll(LOCATION), ([, location = ""]) => location);
  const library = own.replace(/(core.strictness\.js)?:\d+:\d+$/, "");
  return callers.find((location) => !location.startsWith(library) && !/^node:|node_modules/.test(location));
}
