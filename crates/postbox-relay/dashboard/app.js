// Starts the dashboard: signs in, routes by the URL's fragment, and handles the theme and the keyboard.

import { asFailure, get, poll } from "./api.js";
import { showConsumer } from "./consumer.js";
import { showDeadLetters } from "./dead-letters.js";
import { badge, empty, errorBox, field, find, h, heading, hint, openDialog, update } from "./dom.js";
import { showEvent } from "./event.js";
import { showEvents } from "./events.js";
import { number } from "./format.js";
import { showOperations } from "./operations.js";
import { HEALTH, showOverview } from "./overview.js";
import { SELECTED_TENANT, showsAllTenants, tenantLabel } from "./tenant.js";
import { showTenants } from "./tenants.js";

const PAGES = new Map([
  ["", showOverview],
  ["events", showEvents],
  ["dead-letters", showDeadLetters],
  ["operations", showOperations],
]);
const THEMES = ["auto", "light", "dark"];
const SHORTCUTS = [
  ["1 to 4", "Go to a page"],
  ["/", "Search events, or filter the tenants"],
  ["j and k", "Next and previous row; Enter opens it"],
  ["f", "Freeze the event list, or go live"],
  ["Esc", "Close a dialog, or leave a field"],
  ["?", "Show this list"],
];

const main = find("main");
/** @type {Session | null} */
let session = null;
let leaving = new AbortController();
/** The consumers that the session had when the page was built. */
let shownConsumers = "";
/** The search field that gets the focus on the next page. */
let wantedField = "";
/** Whether the page has input that building it again would lose. */
let hasInput = false;

function newPage() {
  leaving.abort();
  leaving = new AbortController();
  hasInput = false;
  const root = h("div", {
    className: "stack",
    oninput: (event) => (hasInput ||= event.target instanceof HTMLInputElement),
  });
  main.replaceChildren(root);
  document.querySelector("dialog")?.close();
  return root;
}

function route() {
  if (!session) return;
  shownConsumers = JSON.stringify(session.consumers);
  const focused = wantedField || document.activeElement?.getAttribute("name");
  const [, name = "", id, query] = /^#\/([^/?]*)\/?([^?]*)\??(.*)/.exec(location.hash) ?? [];
  const page = { root: newPage(), parameters: new URLSearchParams(query), session, signal: leaving.signal };
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.getAttribute("href") === `#/${name}` ? "page" : null;
  }
  const show = PAGES.get(name);
  const consumer = session.consumers.find((each) => encodeURIComponent(each) === id);
  const isAllTenants = showsAllTenants(session);
  if (isAllTenants) showTenants(page);
  else if (name === "events" && id) showEvent(page, id);
  else if (name === "consumers" && consumer) showConsumer(page, consumer);
  else if (show) show(page);
  else update(page.root, heading("Not found"), empty("This page does not exist", "choose a page above."));
  (find(`main [name="${focused}"]`) ?? main).focus({ preventScroll: true });
  scrollTo(0, 0);
  wantedField = "";
  void poll(leaving.signal, isAllTenants ? showTenantsHealth : showHealth, showUnknownHealth);
}

/** @param {import("./api.js").ApiError | null} error */
function showUnknownHealth(error) {
  if (!error) return;

  const isTenantRefused = SELECTED_TENANT !== null && error.status !== 0;
  update(find("#health"), badge("failing", isTenantRefused ? "Unknown" : "Disconnected"));
}

async function showTenantsHealth() {
  const { health } = await get("tenants", new URLSearchParams({ limit: "1" }));
  update(find("#health"), badge(health, HEALTH[health]));
}

/** Names the tenant in the header, or hides the pages that need one. */
function showSelection() {
  const label = session && tenantLabel(session);
  const back = session?.has_tenants && SELECTED_TENANT !== null && h("a", { href: "./" }, "All tenants");

  update(find("#tenant"), label, back);
  find("#tenant").hidden = !label;
  find("nav").hidden = session !== null && showsAllTenants(session);
}

async function showHealth() {
  const { health, streams, consumers } = await get("overview");
  const dead = [...streams.flatMap((stream) => stream.shards), ...consumers].reduce((sum, each) => sum + each.dead, 0);
  update(find("#health"), badge(health, HEALTH[health]));
  update(find("#dead-count"), number(dead));
  find("#dead-count").hidden = dead === 0;

  await followConsumers(consumers);
}

/**
 * Builds the page again once a consumer has started, but not while the operator fills in a form.
 * @param {Consumer[]} consumers
 */
async function followConsumers(consumers) {
  const current = session;
  if (!current) return;

  if (consumers.some(({ consumer }) => !current.consumers.includes(consumer))) {
    const { consumers: names, queue_streams } = await get("session");
    // With tenants, the session lacks the consumers that only this tenant's database lists.
    current.consumers = [...new Set([...names, ...consumers.map(({ consumer }) => consumer)])];
    current.queue_streams = queue_streams;
  }

  const isBusy = hasInput || document.querySelector("dialog, main input:focus, main select:focus") !== null;
  if (!isBusy && shownConsumers !== JSON.stringify(current.consumers)) route();
}

/** @param {boolean} wasRefused */
function showSignIn(wasRefused) {
  const token = h("input", {
    type: "password",
    required: true,
    pattern: "\\s*[!-~]+\\s*",
    autocomplete: "current-password",
  });
  const refusal = wasRefused && errorBox({ error: "The token is wrong", hint: null });
  const advice = hint(
    "enter `dashboard.token`, or `dashboard.read_token` for read-only access. It is kept until you close this tab.",
  );
  const form = h(
    "form",
    "card sign-in",
    heading("Sign in"),
    advice,
    field("Token", token),
    refusal,
    h("button", "primary", "Sign in"),
  );
  form.onsubmit = (event) => {
    event.preventDefault();
    sessionStorage.setItem("token", token.value.trim());
    void start();
  };
  update(newPage(), form);
  token.focus();
}

async function start() {
  session = null;
  try {
    session = await get("session");
    route();
  } catch (error) {
    const failure = asFailure(error);
    if (failure.status === 401) showSignIn(sessionStorage.getItem("token") !== null);
    else update(newPage(), errorBox(failure), h("p", "", h("button", { onclick: start }, "Try again")));
  }
  showSelection();
  find("#health").hidden = !session;
  find("#read-only").hidden = session?.can_change ?? true;
  find("#sign-out").hidden = !session?.has_token;
}

/** @param {string} theme */
function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  update(find("#theme"), `Theme: ${theme}`);
  dispatchEvent(new Event("theme"));
}

function showShortcuts() {
  const list = h(
    "dl",
    "",
    ...SHORTCUTS.flatMap(([keys, effect]) => [h("dt", "", h("kbd", "", keys)), h("dd", "", effect)]),
  );
  const dialog = openDialog(
    "Keyboard shortcuts",
    list,
    h("div", "tools", h("button", { onclick: () => dialog.close() }, "Close")),
  );
}

/** @param {number} distance */
function moveInList(distance) {
  const links = /** @type {HTMLElement[]} */ ([...document.querySelectorAll(".row-link")]);
  links[Math.max(0, links.findIndex((link) => link === document.activeElement) + distance)]?.focus();
}

function focusSearch() {
  const input = document.querySelector("input[name=header], input[name=name]");
  if (input instanceof HTMLElement) return input.focus();
  wantedField = "header";
  location.hash = "#/events";
}

const KEYS = new Map([
  ...[...PAGES.keys()].map((name, n) => /** @type {const} */ ([String(n + 1), () => location.assign(`#/${name}`)])),
  ["/", focusSearch],
  ["j", () => moveInList(1)],
  ["k", () => moveInList(-1)],
  ["f", () => find("#live")?.click()],
  ["?", showShortcuts],
]);

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog")) return;
  const isTyping = event.target instanceof HTMLInputElement || event.target instanceof HTMLSelectElement;
  if (isTyping && event.key === "Escape") main.focus();
  const action = !isTyping && KEYS.get(event.key);
  if (!action) return;
  event.preventDefault();
  action();
});
addEventListener("hashchange", route);
addEventListener("unauthorized", () => session && start());
matchMedia("(prefers-color-scheme: dark)").onchange = () => dispatchEvent(new Event("theme"));
find("#help").onclick = showShortcuts;
find("#theme").onclick = () => {
  const next = THEMES[(THEMES.indexOf(document.documentElement.dataset.theme ?? "") + 1) % THEMES.length];
  localStorage.setItem("theme", next);
  setTheme(next);
};
find("#sign-out").onclick = () => {
  sessionStorage.removeItem("token");
  location.reload();
};
setTheme(localStorage.getItem("theme") ?? "auto");
void start();
