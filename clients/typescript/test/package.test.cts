import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";
import { PostboxError } from "postbox";

const load = createRequire(__filename);

test("require and import give the same objects for every export", async () => {
  const { exports } = load("postbox/package.json") as { exports: object };
  for (const path of Object.keys(exports).filter((path) => !path.endsWith(".json"))) {
    const name = path.replace(".", "postbox");
    const imported = (await import(name)) as Record<string, unknown>;
    for (const [key, value] of Object.entries(load(name) as object)) assert.equal(imported[key], value, key);
  }
  assert.equal((await import("postbox")).PostboxError, PostboxError);
});

test("the page shows the quick start", () => {
  const page = readFileSync("../../docs/libraries/typescript.md", "utf8");
  for (const name of ["shop", "place", "bill"]) {
    assert.ok(page.includes(readFileSync(`quickstart/${name}.mts`, "utf8")), name);
  }
});
