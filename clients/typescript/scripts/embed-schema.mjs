// Writes the schema's SQL into a module, which bundlers can follow. The only checked-in copy is in the Go library.

import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";

const source = "../go/schema";
const files = readdirSync(source, { recursive: true }).filter((file) => file.endsWith(".sql"));
const scripts = Object.fromEntries(
  files.sort().map((file) => [file.replace("\\", "/").slice(0, -4), readFileSync(`${source}/${file}`, "utf8")]),
);
mkdirSync("src/generated", { recursive: true });
writeFileSync(
  "src/generated/scripts.ts",
  `export const SCRIPTS: Record<string, string> = ${JSON.stringify(scripts, null, 2)};\n`,
);
