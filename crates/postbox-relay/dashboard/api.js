// Calls the JSON API, and repeats a call while its page is visible.

import { SELECTED_TENANT } from "./tenant.js";

const POLL_INTERVAL_MS = 2000;
/** A slow query is repeated less often, so that one viewer keeps the database busy for a tenth of the time at most. */
const COST_FACTOR = 10;

export class ApiError extends Error {
  /**
   * @param {number} status 0 if there was no response.
   * @param {Failure} failure
   */
  constructor(status, { error, hint }) {
    super(error);
    this.status = status;
    this.error = error;
    this.hint = hint;
  }
}

/** @param {unknown} error */
export function asFailure(error) {
  return error instanceof ApiError ? error : new ApiError(0, { error: String(error), hint: null });
}

/**
 * @param {string} path
 * @param {URLSearchParams | undefined} parameters
 * @param {RequestInit} options
 */
async function call(path, parameters, options) {
  const token = sessionStorage.getItem("token");
  const headers = { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }) };

  // If a link has set a second tenant, the server gets both, and refuses the request.
  const query = new URLSearchParams(parameters);
  if (SELECTED_TENANT !== null) query.append("tenant", SELECTED_TENANT);

  const response = await fetch(`api/v1/${path}?${query}`, { ...options, headers }).catch(() => null);
  const body = await response?.json().catch(() => null);
  if (response?.ok && body) return body;
  if (response?.status === 401 && path !== "session") dispatchEvent(new Event("unauthorized"));
  const hint = options.method
    ? "the outcome is unknown; check the Operations page before you repeat it"
    : "check that `postbox dashboard` or the relay is still running";
  throw new ApiError(response?.status ?? 0, body?.error ? body : { error: "The server did not answer", hint });
}

/**
 * @template {keyof Responses} Path
 * @param {Path} path
 * @param {URLSearchParams} [parameters]
 * @returns {Promise<Responses[Path]>}
 */
export function get(path, parameters) {
  return call(path, parameters, {});
}

/**
 * @param {string} path
 * @param {URLSearchParams | undefined} parameters
 * @param {{ expected?: number, fingerprint?: string, operator: string, reason: string }} body
 * @returns {Promise<{ is_finished?: boolean, changed?: number | null, earlier_pause?: Pause | null }>}
 */
export function post(path, parameters, body) {
  return call(path, parameters, { method: "POST", body: JSON.stringify(body) });
}

/**
 * Calls `load` now, after each change that the user makes, and regularly while `isLive` or after a failure.
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} load
 * @param {(error: ApiError | null) => void} report
 */
export async function poll(signal, load, report, isLive = () => true) {
  let isOutdated = true;
  let hasFailed = false;
  let wake = () => {};
  const refresh = () => {
    isOutdated = true;
    wake();
  };
  addEventListener("changed", refresh, { signal });
  while (!signal.aborted) {
    const started = performance.now();
    if (isOutdated || ((hasFailed || isLive()) && !document.hidden)) {
      isOutdated = false;
      const failure = await load().then(() => null, asFailure);
      hasFailed = failure !== null;
      report(failure);
    }
    if (isOutdated) continue;
    await new Promise((resolve) => {
      wake = () => resolve(null);
      setTimeout(resolve, Math.min(60_000, Math.max(POLL_INTERVAL_MS, (performance.now() - started) * COST_FACTOR)));
    });
  }
}
