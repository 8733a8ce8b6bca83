// Loads the console's modules into Node.js.

import { readFileSync } from "node:fs";
import { transformWithEsbuild } from "vite";

/** Imports a TypeScript module that imports only types. */
export async function load(path) {
  const { code } = await transformWithEsbuild(readFileSync(new URL(`../src/${path}`, import.meta.url), "utf8"), path);
  return import(`data:text/javascript,${encodeURIComponent(code)}`);
}
