// Uses the dashboard in Chromium. tests/e2e/dashboard/browser.rs starts the relay and writes the events.
// The tests share that relay, and run in order.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { button, scenario, see, signIn } from "./scenario.mjs";

const { DASHBOARD, RECEIVER, POSTBOX, READ_TOKEN, MARKUP } = process.env;
const publish = (type) => execFileSync(POSTBOX, ["publish", "order", "7", type, "{}"]);

scenario("a wrong token is refused, and the read-only token changes nothing", { token: "wrong" }, async (page) => {
  await see(page, "The token is wrong");
  await signIn(page, READ_TOKEN);
  await see(page, "3 events are dead");
  assert.ok(await button(page, "Pause").isDisabled());
  await page.getByRole("link", { name: "Show dead letters" }).click();
  assert.ok(await button(page, "Retry").isDisabled());
});

scenario("event text stays text", { path: `#/events?${new URLSearchParams({ type: MARKUP })}` }, async (page) => {
  await page.locator(".row-link").click();
  await see(page.locator("pre"), `"13 ${MARKUP}"`);
  assert.equal(await page.locator("h1").textContent(), MARKUP);
  await button(page, "Discard").click();
  await page.getByLabel("Reason").fill(MARKUP);
  await button(page, "Discard 1 event").click();
  await see(page.locator(".timeline"), "Discarded");
  assert.equal(await page.locator("main img").count(), 0);
  await page.keyboard.press("4");
  await see(page.locator("table"), MARKUP);
  assert.equal(await page.locator("main img").count(), 0);
});

scenario(
  "narrow screens need no sideways scrolling",
  { viewport: { width: 375, height: 760 }, colorScheme: "dark" },
  async (page) => {
    const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
    for (const [key, text] of [
      ["1", "Stream main"],
      ["4", "discard"],
      ["3", "Show 2 events"],
      ["2", "invoice.requested"],
    ]) {
      await page.locator("#health .badge").waitFor();
      await page.keyboard.press(key);
      await see(page.locator("main .card"), text);
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 375, text);
    }
    assert.equal(await background(), "rgb(14, 17, 23)");
    await button(page, "Theme: auto").click();
    await page.reload();
    await button(page, "Theme: light").waitFor();
    assert.equal(await background(), "rgb(246, 247, 249)");
  },
);

scenario("on call: find an event by its correlation id and repair it, by keyboard", {}, async (page) => {
  await see(page, "2 events are dead");
  assert.equal(await page.locator(".chart canvas").count(), 4);
  await page.keyboard.press("/");
  await page.locator("input[name=header]:focus").waitFor();
  await page.keyboard.type("checkout-42\n");
  await see(page, /^1 match$/);
  assert.match(page.url(), /#\/events\?header=correlation_id%3Dcheckout-42$/);
  await page.reload();
  await see(page, /^1 match$/);
  await page.keyboard.press("j");
  await page.keyboard.press("Enter");
  await see(page, "Dead: it stays here");
  assert.equal(await page.getByText("Delivery failed").count(), 2);
  await see(page.locator(".timeline pre"), /422[^]*card 4111/);
  await see(page, '"customer": 9007199254740993');
  await page.screenshot({ path: "dead-event.png" });

  await fetch(`${RECEIVER}/fix`, { method: "POST", body: "{}" });
  await button(page, "Retry").press("Enter");
  await see(page.getByRole("dialog"), "1 event (1 dead)");
  await page.keyboard.type("the receiver is fixed\n");
  await see(page.locator(".timeline"), "Published");
  await page.keyboard.press("4");
  await see(page, "the receiver is fixed");
});

scenario("a group of dead letters is retried after a count", { path: "#/dead-letters" }, async (page) => {
  await button(page, "Retry").click();
  await button(page, "Retry 1 event").click();
  await see(page, "No dead events");
  await page.goto(`${DASHBOARD}#/events?type=order.placed`);
  await button(page, "Replay all matching").click();
  await button(page, "Replay 1 event").click();
  await see(page, "Queued for replay: 1 event");
});

scenario("a stream is paused and resumed", {}, async (page) => {
  await button(page, "Pause").click();
  await page.getByLabel("Your name").fill("ada");
  await button(page, "Pause stream").click();
  await see(page, "Paused by ada (dashboard)");
  await button(page, "Resume").click();
  await button(page, "Resume stream").click();
  await see(page.locator("main"), "Healthy");
});

scenario("the live tail can be frozen", { path: "#/events" }, async (page) => {
  await see(page, "invoice.requested");
  publish("tail.first");
  await see(page, "tail.first");
  await button(page, "Freeze").click();
  publish("tail.second");
  // The health indicator polls at the same interval as a live list.
  for (let n = 0; n < 2; n++) await page.waitForResponse(/overview/);
  assert.equal(await page.getByText("tail.second").count(), 0);
  await page.keyboard.press("f");
  await see(page, "tail.second");
});

scenario("selected text stays selected when the list is refreshed", { path: "#/events" }, async (page) => {
  const id = page.locator(".row-link .id").first();
  await id.selectText();
  const selected = await id.textContent();

  publish("tail.third");
  await see(page, "tail.third");
  assert.equal(await page.evaluate(() => getSelection().toString()), selected);
});

scenario("empty results and errors say what to do", { path: "#/events?aggregate=none" }, async (page) => {
  await see(page, "No event matches");
  await page.getByLabel("Since").fill("soon");
  await page.keyboard.press("Enter");
  await see(page.getByRole("alert"), "expected an age");
  await page.route("**/api/**", (route) => route.abort());
  await page.getByRole("link", { name: "Overview" }).click();
  await see(page.getByRole("alert"), "The server did not answer");
  await see(page, "Disconnected");
});
