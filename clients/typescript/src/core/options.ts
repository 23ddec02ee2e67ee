// The compiler refuses an unknown option only in an object literal, and a program in JavaScript has no compiler.

export function refuseUnknownOptions(options: object, known: readonly string[]): void {
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || known.includes(name)) continue;

    throw new TypeError(`the option \`${name}\` is unknown; hint: use one of ${known.join(", ")}`);
  }
}
