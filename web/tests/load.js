// Loads the console's modules into Node.js.

import { readFileSync } from "node:fs";
import { transformWithEsbuild } from "vite";

// Browsers have these methods of ES2023, but Node.js 18 lacks them.
const IN_PLACE = { toSorted: "sort", toReversed: "reverse", toSpliced: "splice" };
for (const [name, inPlace] of Object.entries(IN_PLACE)) {
  if (name in Array.prototype) continue;
  Object.defineProperty(Array.prototype, name, {
    value(...parameters) {
      const copy = [...this];
      copy[inPlace](...parameters);
      return copy;
    },
  });
}

/** Imports a TypeScript module that imports only types. */
export async function load(path) {
  const { code } = await transformWithEsbuild(readFileSync(new URL(`../src/${path}`, import.meta.url), "utf8"), path);
  return import(`data:text/javascript,${encodeURIComponent(code)}`);
}
