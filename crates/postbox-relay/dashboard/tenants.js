// The overview of all tenants: their health and totals, and a list with the worst first.

import { get, poll } from "./api.js";
import { badge, empty, errorBox, h, heading, hint, table, update } from "./dom.js";
import { duration, number, time } from "./format.js";
import { HEALTH, problemRow } from "./overview.js";
import { tenantUrl } from "./tenant.js";

/** @type {Record<TenantState, Severity>} The worst first. */
const SEVERITIES = { failing: "failing", late: "failing", warning: "warning", paused: "warning", ok: "ok" };
const NAMED_MAX = 3;
const COLUMNS = ["Tenant", "State", "#Lag", "#Pending", "#Retry", "#Dead", "Relay", "Problem"];

/** @param {TenantRow} tenant */
function tenantProblemRow({ name, state, problem }) {
  const text = h("div", "", h("p", "", `Tenant ${name}: ${problem}`));
  return h("li", "", badge(SEVERITIES[state], state), text, h("a", { href: tenantUrl(name) }, "Show tenant"));
}

/** @param {TenantSummary} summary */
function healthCard({ health, problems, states, tenants }) {
  const names = /** @type {TenantState[]} */ (Object.keys(SEVERITIES)).filter((state) => states[state] > 0);
  const counts = names.map((state) => badge(SEVERITIES[state], `${number(states[state])} ${state}`));

  const worst = tenants.filter(({ state }) => SEVERITIES[state] === "failing").slice(0, NAMED_MAX);
  const rows = [...problems.map(problemRow), ...worst.map(tenantProblemRow)];

  return h(
    "section",
    `card health ${health}`,
    h("h2", "", HEALTH[health]),
    h("div", "tools", ...counts),
    rows.length > 0 && h("ul", "problems", ...rows),
  );
}

/** @param {TenantSummary["totals"]} totals */
function totalCards({ tenants, lag_s, pending, retry, dead }) {
  const figures = [
    ["Tenants", number(tenants)],
    ["Longest lag", duration(lag_s)],
    ["Pending", number(pending)],
    ["Retry", number(retry)],
    ["Dead", number(dead)],
  ];
  return figures.map(([name, value]) => h("section", "card", h("h2", "", name), h("strong", "", value)));
}

/** @param {TenantRow} tenant */
function row({ name, state, problem, lag_s, pending, retry, dead, relay }) {
  /** @param {number | null} value */
  const count = (value) => (value === null ? "–" : number(value));

  return [
    h("a", { href: tenantUrl(name), className: "row-link wrap" }, name),
    badge(SEVERITIES[state], state),
    duration(lag_s),
    count(pending),
    count(retry),
    dead ? h("a", { href: tenantUrl(name, "#/dead-letters") }, number(dead)) : count(dead),
    relay ?? "–",
    problem && h("span", "wrap muted", problem),
  ];
}

/** @param {TenantSummary} summary */
function listCard({ at, is_surveying, tenants, has_more }) {
  if (at === null) return null;

  const age = h("span", "muted", "As of ", time(at), is_surveying && ", updating…");
  const none = empty("No tenant matches", "the filter looks for a part of the name.");
  return h(
    "section",
    "card",
    h("header", "", h("h2", "", "Worst first"), age),
    tenants.length ? table(COLUMNS, tenants.map(row)) : none,
    has_more && h("footer", "", hint(`only the worst ${tenants.length} are shown. Filter by name to find another.`)),
  );
}

/** @param {Page} page */
export function showTenants({ root, parameters, signal }) {
  const filter = h("input", {
    type: "search",
    name: "name",
    value: parameters.get("name") ?? "",
    ariaLabel: "Filter by name",
    placeholder: "Filter by name",
    autocomplete: "off",
    spellcheck: false,
  });
  const query = () => new URLSearchParams(filter.value.trim() ? { name: filter.value.trim() } : {});

  filter.oninput = () => {
    // A change of `location.hash` would build the page again, and move the cursor.
    history.replaceState(null, "", `#/?${query()}`);
    dispatchEvent(new Event("changed"));
  };

  const failure = h("div", "");
  const health = h("div", "", h("p", "muted", "Loading…"));
  const totals = h("div", "totals");
  const list = h("div", "");
  update(root, heading("Tenants", filter), failure, health, totals, list);

  async function load() {
    const summary = await get("tenants", query());

    update(health, healthCard(summary));
    update(totals, ...(summary.at === null ? [] : totalCards(summary.totals)));
    update(list, listCard(summary));
  }
  void poll(signal, load, (error) => {
    update(failure, error && errorBox(error));
    root.classList.toggle("stale", error !== null);
  });
}
