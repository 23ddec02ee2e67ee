// Formats numbers, durations, times and JSON for display.

import { h } from "./dom.js";

/** @type {Intl.DateTimeFormatOptions} */
const TIME_PARTS = {
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
};
const TIME = new Intl.DateTimeFormat("en", TIME_PARTS);
const TIME_WITH_YEAR = new Intl.DateTimeFormat("en", { ...TIME_PARTS, year: "numeric" });

const SHOWN_CHARS_MAX = 300;

/**
 * The start of a text that may be too long to read.
 * @param {string} text
 */
export function shortened(text) {
  return text.length > SHOWN_CHARS_MAX ? `${text.slice(0, SHOWN_CHARS_MAX)}…` : text;
}

/** @param {number} value */
export function number(value) {
  return value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 2 : 0 });
}

/** @param {number} count */
export function events(count) {
  return `${number(count)} ${count === 1 ? "event" : "events"}`;
}

/** @param {number | null} seconds */
export function duration(seconds) {
  if (seconds === null) return "–";
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  const [unit, length] = Object.entries({ d: 86_400, h: 3600, min: 60 }).find(([, s]) => seconds >= 2 * s) ?? ["s", 1];
  return `${Number((seconds / length).toFixed(1))} ${unit}`;
}

/** @param {number | null} seconds */
export function ago(seconds) {
  return seconds === null ? "–" : `${duration(seconds)} ago`;
}

/**
 * An undecodable message has no event type.
 * @param {string} name
 */
export function eventType(name) {
  return name || "(no type)";
}

/**
 * The label of the API's `stream`, which also names consumers.
 * @param {Session} session
 */
export function streamLabel({ streams, consumers }) {
  if (consumers.length === 0) return "Stream";
  return streams.length ? "Consumer or stream" : "Consumer";
}

/**
 * A filter as text. The API's parameter `stream` also names consumers.
 * @param {Session} session
 * @param {string[]} filter
 */
export function filterText({ consumers }, [name, value]) {
  return `${name === "stream" && consumers.includes(value) ? "consumer" : name}: ${value}`;
}

/**
 * Local time, with its year unless that is the present one. The tooltip has the exact time in UTC.
 * @param {string} text
 */
export function time(text) {
  const date = new Date(text);
  const format = date.getFullYear() === new Date().getFullYear() ? TIME : TIME_WITH_YEAR;

  return h("time", { dateTime: text, title: text }, isNaN(date.getTime()) ? text : format.format(date));
}

/**
 * Indents JSON without parsing it, because parsing would round large numbers.
 * @param {string} text
 */
export function indentJson(text) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.max(0, Math.min(depth, 20)))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") depth += 1;
    if (token === "}" || token === "]") depth -= 1;
    if ("{[,".includes(token)) return token + newLine();
    if ("}]".includes(token)) return newLine() + token;
    return token === ":" ? ": " : token.trim();
  });
}
