// Starts Chromium, and defines tests that use the dashboard in it.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { chromium } from "playwright-core";

const { DASHBOARD, TOKEN, CHROMIUM = "/usr/bin/chromium" } = process.env;
const browser = await chromium.launch({ executablePath: CHROMIUM, timeout: 180_000 });
after(() => browser.close());

export const button = (scope, name) => scope.getByRole("button", { name, exact: true });
export const see = (scope, text) => scope.getByText(text).first().waitFor();

export async function signIn(page, token) {
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
}

/** Defines a test that starts signed in, and fails on a script error, a policy violation or a request to elsewhere. */
export function scenario(name, { path = "", token = TOKEN, ...options }, steps) {
  test(name, async () => {
    const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, ...options });
    const [page, problems] = [await context.newPage(), []];
    page.setDefaultTimeout(120_000);
    page.on("pageerror", (error) => problems.push(error.message));
    page.on("dialog", (dialog) => problems.push(dialog.message()));
    page.on("console", (message) => /Content Security|Trusted/.test(message.text()) && problems.push(message.text()));
    page.on("request", (request) => request.url().startsWith(DASHBOARD) || problems.push(request.url()));
    try {
      await page.goto(DASHBOARD + path);
      await signIn(page, token);
      await steps(page);
    } finally {
      await page.screenshot({ path: `${name.replaceAll(/\W+/g, "-")}.png` });
      await context.close();
      assert.deepEqual(problems, []);
    }
  });
}
