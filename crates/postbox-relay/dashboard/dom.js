// Builds the page's elements. Text only ever becomes a text node, so an event cannot inject markup.

/** Control characters and the marks that reorder the text around them. */
const UNSAFE = /(?![\n\t])[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu;

/** @param {Child[]} children */
function nodes(children) {
  /** @param {string} character */
  const escape = (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return children.flatMap((child) => {
    if (!child) return [];
    return typeof child === "string" ? document.createTextNode(child.replace(UNSAFE, escape)) : child;
  });
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Partial<HTMLElementTagNameMap[Tag]> | string} properties A string is the class.
 * @param {Child[]} children
 */
export function h(tag, properties, ...children) {
  const element = document.createElement(tag);
  if (properties) Object.assign(element, typeof properties === "string" ? { className: properties } : properties);
  element.append(...nodes(children));
  return element;
}

/** @param {string} selector */
export function find(selector) {
  return /** @type {HTMLElement} */ (document.querySelector(selector));
}

/**
 * Whether two elements differ only in their content. A control is never reused, because its handlers cannot be compared.
 * @param {Node} old
 * @param {Node} fresh
 */
function isSameBox(old, fresh) {
  return old instanceof HTMLElement && !old.matches("button, form") && old.cloneNode().isEqualNode(fresh.cloneNode());
}

/**
 * Gives `parent` these children, but leaves in place each node that has not changed. Selected text, the focus and the
 * scroll position would be lost with their node.
 * @param {Node} parent
 * @param {Node[]} fresh
 */
function patch(parent, fresh) {
  /** @type {Set<Node>} */
  const unused = new Set(parent.childNodes);
  /** @param {(old: Node) => boolean} fits */
  const take = (fits) => {
    const old = [...unused].find(fits);
    if (old) unused.delete(old);
    return old;
  };

  // A table's cells keep their columns, although several may be equal. A list's rows move down as new ones arrive.
  const current = [...parent.childNodes];
  const isRow = parent instanceof HTMLTableRowElement;
  /** @type {(old: Node, n: number) => boolean} */
  const mayBeAt = (old, n) => !isRow || old === current[n];

  const equal = fresh.map((node, n) => take((old) => mayBeAt(old, n) && old.isEqualNode(node)));
  const children = fresh.map((node, n) => {
    const box = equal[n] ? undefined : take((old) => mayBeAt(old, n) && isSameBox(old, node));
    if (box) patch(box, [...node.childNodes]);
    return equal[n] ?? box ?? node;
  });

  for (const old of unused) parent.removeChild(old);
  children.forEach((node, n) => {
    if (parent.childNodes[n] !== node) parent.insertBefore(node, parent.childNodes[n] ?? null);
  });
}

/**
 * Replaces what has changed of the content, and keeps the keyboard focus on the control with the same id or link.
 * @param {HTMLElement} container
 * @param {Child[]} children
 */
export function update(container, ...children) {
  /** @param {Element | null} element */
  const key = (element) => element?.id || element?.getAttribute("href");
  const focused = container.contains(document.activeElement) && key(document.activeElement);

  patch(container, nodes(children));
  if (!focused || key(document.activeElement) === focused) return;

  const controls = /** @type {NodeListOf<HTMLElement>} */ (container.querySelectorAll("a, button"));
  [...controls].find((control) => key(control) === focused)?.focus({ preventScroll: true });
}

/**
 * A link to the events that match.
 * @param {Record<string, string> | URLSearchParams} filters
 * @param {Child[]} children
 */
export function searchLink(filters, ...children) {
  return h("a", { href: `#/events?${new URLSearchParams(filters)}` }, ...children);
}

/** @param {string} state An event's state, or a severity. */
export function badge(state, label = state) {
  return h("span", `badge ${state}`, label);
}

/**
 * @param {string} title
 * @param {Child[]} tools
 */
export function heading(title, ...tools) {
  document.title = `${title} · postbox`;
  return h("div", "heading", h("h1", "", title), h("div", "tools", ...tools));
}

/**
 * @param {string} title
 * @param {Child[]} children
 */
export function card(title, ...children) {
  return h("section", "card", h("h2", "", title), ...children);
}

/**
 * @param {string[]} columns A name that starts with `#` is that of a column of numbers.
 * @param {Child[][]} rows
 */
export function table(columns, rows) {
  const classes = columns.map((name) => (name.startsWith("#") ? "number" : ""));
  const head = columns.map((name, n) => h("th", { scope: "col", className: classes[n] }, name.replace("#", "")));
  const body = rows.map((row) => h("tr", "", ...row.map((cell, n) => h("td", classes[n], cell))));
  return h("div", "scroll", h("table", "", h("thead", "", h("tr", "", ...head)), h("tbody", "", ...body)));
}

/**
 * Like `table`, but without the optional columns that are empty, "0" or "–" in every row.
 * @param {string[]} columns A name that ends with `?` is that of an optional column.
 * @param {Child[][]} rows
 */
export function compactTable(columns, rows) {
  /** @param {number} n */
  const hasValue = (n) => rows.some((row) => row[n] && row[n] !== "0" && row[n] !== "–");
  const shown = [...columns.keys()].filter((n) => !columns[n].endsWith("?") || hasValue(n));

  return table(
    shown.map((n) => columns[n].replace("?", "")),
    rows.map((row) => shown.map((n) => row[n])),
  );
}

/**
 * @param {string} label
 * @param {HTMLElement} control
 */
export function field(label, control, className = "") {
  return h("label", className, h("span", "", label), control);
}

/**
 * Text in which `backticks` mark commands.
 * @param {string} text
 */
export function hint(text) {
  const sentence = /^(postbox |[a-z_]+\.)/.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1);
  return h("p", "muted", ...sentence.split("`").map((part, n) => (n % 2 ? h("code", "", part) : part)));
}

/**
 * @param {string} title
 * @param {string} advice
 */
export function empty(title, advice) {
  return h("div", "empty", h("strong", "", title), hint(advice));
}

/** @param {Failure} failure */
export function errorBox(failure) {
  return h(
    "div",
    { className: "alert", role: "alert" },
    h("strong", "", failure.error),
    failure.hint && hint(failure.hint),
  );
}

/**
 * Opens a modal dialog, which Escape closes.
 * @param {string} title
 * @param {Child[]} children
 */
export function openDialog(title, ...children) {
  const dialog = h("dialog", { ariaLabel: title, onclose: () => dialog.remove() }, h("h2", "", title), ...children);
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** @param {string} text */
export function toast(text) {
  const message = h("div", "", text);
  find("#toast").replaceChildren(message);
  setTimeout(() => message.remove(), 6000);
}
