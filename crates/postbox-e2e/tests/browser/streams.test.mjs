// Uses a stream's pages in Chromium. tests/e2e/dashboard/streams.rs prepares dead events, a timer and a schedule.

import { button, scenario, see } from "./scenario.mjs";

/** Fails the next request to one of the API's routes, as an unavailable database does. */
function failOnce(page, route) {
  const response = { status: 503, json: { error: "The database is down", hint: null } };
  return page.route(`**/api/v1/${route}?*`, (request) => request.fulfill(response), { times: 1 });
}

scenario("the overview shows when a schedule is due", {}, async (page) => {
  await page.locator(".card", { hasText: "Schedules" }).locator("time").waitFor();
  await page.screenshot({ path: "schedules.png", fullPage: true });
});

scenario("a waiting event leads to the dead one, and back", { path: "#/events?type=shipped" }, async (page) => {
  await page.getByRole("link", { name: /^shipped/ }).click();
  await page.locator("p", { hasText: "It waits for" }).getByRole("link").click();
  await page.getByRole("heading", { name: "placed", exact: true }).waitFor();
  await page.screenshot({ path: "holds-up.png" });

  await page.getByRole("link", { name: "3 events" }).click();
  await see(page, /^3 matches$/);
});

scenario("a search for an id alone says how to name an aggregate", { path: "#/events?aggregate=5" }, async (page) => {
  await see(page, "order/5");
});

scenario(
  "a search and a dialog recover from an outage, and discard a timer",
  { path: "#/operations" },
  async (page) => {
    await page.getByRole("heading", { name: "Operations" }).waitFor();
    await failOnce(page, "events");
    await page.evaluate(() => location.assign("#/events?type=reminder"));
    await see(page, /^1 match$/);

    // First the count fails, and then the operation.
    await failOnce(page, "operations/discard");
    await button(page, "Discard all matching").click();
    await button(page, "Discard 1 event").waitFor();

    await failOnce(page, "operations/discard");
    await button(page, "Discard 1 event").click();
    await see(page.getByRole("dialog"), "The database is down");
    await button(page, "Discard 1 event").click();
    await see(page, "Discarded 1 event");
  },
);
