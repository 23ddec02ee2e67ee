import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import typescript from "typescript-eslint";

export default defineConfig({ ignores: ["**/{build,generated}", "dist", "bench/**/*.mjs"] }, js.configs.recommended, {
  files: ["**/*.{ts,mts,cts}"],
  extends: [typescript.configs.strictTypeChecked],
  languageOptions: { parserOptions: { project: ["tsconfig.build.json", "tsconfig.json", "tsconfig.bench.json"] } },
  rules: {
    "@typescript-eslint/explicit-function-return-type": ["error", { allowExpressions: true }],
    "@typescript-eslint/restrict-template-expressions": ["error", { allowNumber: true }],
    "@typescript-eslint/no-floating-promises": [
      "error",
      { allowForKnownSafeCalls: [{ from: "package", package: "node:test", name: ["test"] }] },
    ],
  },
});
