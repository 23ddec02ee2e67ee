// Uses a consumer's page in Chromium. tests/e2e/receive/operations.rs prepares two dead events and a hung worker.

import assert from "node:assert/strict";
import { button, scenario, see } from "./scenario.mjs";

const { MARKUP } = process.env;
const card = (page, name) => page.locator(".card", { has: page.getByRole("heading", { name, exact: true }) });

scenario("the overview counts a consumer's failures, and leads to its hung handler", {}, async (page) => {
  await see(card(page, "Failures"), /^2$/);
  await page.getByRole("link", { name: "billing", exact: true }).click();

  await see(card(page, "Problems"), "has been running for");
  await see(card(page, "Failures"), /^2$/);
  await see(card(page, "Workers"), "alive");
  await see(card(page, "Running"), MARKUP);
  assert.equal(await page.locator(".chart canvas").count(), 3);
  assert.equal(await page.locator("main img").count(), 0);
  await page.screenshot({ path: "consumer.png", fullPage: true });

  await card(page, "Running").getByRole("link", { name: "c1" }).click();
  await page.getByRole("heading", { name: "c1", exact: true }).waitFor();
});

scenario("an event has one row, with its state for the consumer", { path: "#/events" }, async (page) => {
  await see(page, /^4 matches$/);
  const states = await page.locator("tbody .deliveries").allTextContents();
  assert.deepEqual(states.slice(1), ["deadbilling", "deadbilling", "appliedbilling"]);

  await page.getByRole("link", { name: /^a1/ }).click();
  await button(page, "Discard").click();
  await see(page.getByRole("dialog"), "consumer: billing");
  assert.equal(await page.getByText(/published/i).count(), 0);
});

/** Changes each response of one of the API's routes. */
function amend(page, route, change) {
  return page.route(`**/api/v1/${route}?*`, async (request) => {
    const json = await (await request.fetch()).json();
    change(json);
    await request.fulfill({ json });
  });
}

scenario("an error stands beside the consumer that has it", { path: "#/events" }, async (page) => {
  await amend(page, "events", ({ events, consumer_states }) => {
    consumer_states[events[0].event_id] = [
      { consumer: "billing", state: "applied", attempts: 0, error: null },
      { consumer: "mail", state: "dead", attempts: 1, error: "no such mailbox" },
    ];
  });

  const error = await page.getByText("no such mailbox").boundingBox();
  const state = await page.locator(".deliveries .delivery", { hasText: "mail" }).boundingBox();
  assert.ok(Math.abs(error.y - state.y) < 5, JSON.stringify([error, state]));
  await page.unrouteAll({ behavior: "ignoreErrors" });
});

scenario("a new consumer appears, with a problem of any kind", {}, async (page) => {
  await page.getByRole("link", { name: "billing", exact: true }).waitFor();
  await amend(page, "overview", ({ consumers, problems }) => {
    consumers.push({ ...consumers[0], consumer: "mail" });
    problems.push({ severity: "warning", stream: "mail", code: "other", message: "A new cause", hint: "a new hint" });
  });

  await page.locator("option", { hasText: "mail" }).waitFor({ state: "attached" });
  await page.getByRole("link", { name: "mail", exact: true }).click();
  await see(card(page, "Problems"), "A new cause");
  await see(card(page, "Problems"), "A new hint");
  await page.unrouteAll({ behavior: "ignoreErrors" });
});

scenario("a new consumer does not clear what is being typed", { path: "#/events" }, async (page) => {
  await page.getByLabel("Event type").fill("order.pl");
  await page.getByRole("heading", { name: "Events" }).click();

  const asked = page.waitForResponse("**/api/v1/session?*");
  await amend(page, "overview", ({ consumers }) => consumers.push({ ...consumers[0], consumer: "mail" }));
  await asked;
  await page.waitForResponse("**/api/v1/overview?*");

  assert.equal(await page.getByLabel("Event type").inputValue(), "order.pl");
  await page.unrouteAll({ behavior: "ignoreErrors" });
});

scenario("a phone shows the dead events first", { viewport: { width: 375, height: 760 } }, async (page) => {
  const heading = await page.getByRole("columnheader", { name: "Dead" }).boundingBox();
  assert.ok(heading.x + heading.width < 375 && heading.y < 760, JSON.stringify(heading));

  const titles = await page.locator("main h2").allTextContents();
  assert.ok(titles.indexOf("Consumers") < titles.findIndex((title) => title.startsWith("Stream main")), `${titles}`);
});

const narrow = { path: "#/consumers/billing", viewport: { width: 375, height: 760 } };

scenario("a consumer is paused from its page on a narrow screen", narrow, async (page) => {
  await button(page, "Pause").click();
  await button(page, "Pause consumer").click();
  await see(card(page, "Problems"), "Paused by");
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 375);
});

scenario("one button retries all groups of a consumer", { path: "#/dead-letters" }, async (page) => {
  await button(page, "Retry all of billing").click();
  await button(page, "Retry 2 events").click();
  await see(page, "No dead events");
});
