import js from "@eslint/js";
import globals from "globals";

const markup = ["innerHTML", "outerHTML", "insertAdjacentHTML"];

export default [
  { ignores: ["vendor"] },
  js.configs.recommended,
  {
    languageOptions: { globals: { ...globals.browser, uPlot: "readonly" } },
    rules: { "no-restricted-properties": ["error", ...markup.map((property) => ({ property, message: "Use h()." }))] },
  },
  { files: ["browser/*"], languageOptions: { globals: globals.node } },
];
