// Tells from a statement's text whether it writes. A write inside one of the application's functions is not seen.

/** Comments, strings and quoted names. */
const OPAQUE =
  /--.*|\/\*[^]*?\*\/|\bescape\s*'\\'|'[^'\\]*(?:\\[^][^'\\]*)*'|"[^"]*"|`[^`]*`|(\$(?:[a-z_]\w*)?\$)[^]*?\1/gi;
const WRITE = /(?:^|;)\s*(?:insert|update|delete|merge|replace|truncate)\b/i;
const WRITE_AFTER_WITH = /(?:^|;)\s*with\b[^;]*?[()]\s*(?:insert\s+into|update\s|delete\s+from|merge\s+into)/i;
/** The library always quotes its schema. */
const OWN_FUNCTION =
  /(?:\bpostbox|"")\.(?:publish|next_seq|(?:store|remove)_schedule|audit|accept(?:_any|_in_order|_newer)?)\(/i;

export function isWrite(statement: string): boolean {
  const bare = statement.replace(OPAQUE, (opaque) => (/^[-/]/.test(opaque) ? " " : '""'));
  return [WRITE, WRITE_AFTER_WITH, OWN_FUNCTION].some((pattern) => pattern.test(bare));
}
