// SQL with its parameters kept apart, because every ORM spells placeholders differently.

import { PostboxError } from "../core/errors.js";

/** Parameters are text, which no driver or ORM converts. Each belongs between two of the `parts`. */
export class Statement {
  constructor(
    readonly parts: readonly string[],
    readonly values: readonly (string | null)[] = [],
  ) {}

  /** Returns the SQL with what `placeholder` gives for each parameter. */
  render(placeholder: (index: number) => string): string {
    return this.parts.reduce((text, part, index) => text + placeholder(index - 1) + part);
  }

  /** The SQL with PostgreSQL's placeholders. */
  get numbered(): string {
    return this.render((index) => `$${index + 1}`);
  }
}

/** A nested statement becomes part of the SQL, and any other value becomes a parameter. */
export function sql(
  strings: TemplateStringsArray,
  ...inserted: (Statement | string | number | bigint | null | undefined)[]
): Statement {
  const parts: string[] = [];
  const values: (string | null)[] = [];
  let open = strings[0] ?? "";
  inserted.forEach((value, index) => {
    if (value instanceof Statement) {
      value.parts.forEach((part, nested) => {
        if (nested > 0) parts.push(open);
        open = nested > 0 ? part : open + part;
      });
      values.push(...value.values);
    } else {
      parts.push(open);
      open = "";
      values.push(value === undefined || value === null ? null : String(value));
    }
    open += strings[index + 1] ?? "";
  });
  return new Statement([...parts, open], values);
}

/** Returns the SQL of a driver's query, which is a string or an object of pg or mysql2. */
export function textOf(query: unknown): string {
  const { text, sql } = (query ?? {}) as { text?: unknown; sql?: unknown };
  return [query, text, sql].find((candidate) => typeof candidate === "string") ?? "";
}

/** Returns a row's text column `value`. A missing result must not pass for "duplicate", "done" or a tombstone. */
export function valueOf(row: { value?: unknown } | undefined): string {
  if (typeof row?.value === "string") return row.value;
  throw new PostboxError("the result of a statement lacks its column `value`; hint: let plugins pass raw results");
}

export function identifier(name: string, quote: '"' | "`"): Statement {
  return new Statement([quote + name.replaceAll(quote, quote + quote) + quote]);
}
