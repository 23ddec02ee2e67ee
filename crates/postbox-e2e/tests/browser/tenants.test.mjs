// Uses the dashboard with tenants in Chromium. tests/e2e/dashboard/browser.rs prepares four tenants: "broken" is not
// migrated, "idle" has had no event, and "acme" and TENANT, whose name is markup, have a dead event each.

import assert from "node:assert/strict";
import { button, scenario, see } from "./scenario.mjs";

const { TENANT } = process.env;
const link = (page, name) => page.getByRole("link", { name, exact: true });
const tenantIn = (page, selector) => page.locator(`${selector} .tenant strong`).textContent();

scenario("a tenant is found in the list, and named on the way to a discard", {}, async (page) => {
  await see(page, "2 warning");
  const names = await page.locator(".row-link").allTextContents();
  assert.deepEqual([names[0], names.at(-1), names.length], ["broken", "idle", 4]);
  await page.screenshot({ path: "tenants.png", fullPage: true });

  await page.getByLabel("Filter by name").fill("&c#d");
  await link(page, "acme").waitFor({ state: "detached" });
  await link(page, TENANT).click();
  await link(page, "Show dead letters").click();
  await page.reload();
  assert.equal(new URL(page.url()).searchParams.get("tenant"), TENANT);
  assert.equal(await tenantIn(page, ".top"), TENANT);

  await button(page, "Discard").click();
  assert.equal(await tenantIn(page, "dialog"), TENANT);
  await see(page, "1 event (1 dead)");
  await page.screenshot({ path: "tenant.png" });
  await button(page, "Discard 1 event").click();
  await see(page, "No dead events");

  await link(page, "Overview").click();
  await button(page, "Pause").click();
  assert.equal(await tenantIn(page, "dialog"), TENANT);
  await button(page, "Cancel").click();
  assert.equal(await page.locator("body script").count(), 0);

  await link(page, "All tenants").click();
  await link(page, "idle").click();
  await see(page.locator("main"), "Healthy");
  assert.equal(await tenantIn(page, ".top"), "idle");
  assert.equal(await page.getByText("no relay").count(), 0);
});
