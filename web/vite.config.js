// Builds the console. `npm run dev` and `vite preview` pass /api on to the service at CAIRN_API.

import { readFileSync, readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { brotliCompressSync, gzipSync } from "node:zlib";
import { defineConfig } from "vite";

/** Writes the licenses of the bundled libraries to /licenses.txt. */
const licenses = {
  name: "licenses",
  generateBundle() {
    const packageOf = (id) => /^\0?(.*\/node_modules\/(?:@[^/]+\/)?[^/]+)/.exec(id)?.[1] ?? [];
    const texts = [...new Set([...this.getModuleIds()].flatMap(packageOf))].sort().map((dir) => {
      const { name, version, license } = JSON.parse(readFileSync(join(dir, "package.json"), "utf8"));
      const file = readdirSync(dir).find((file) => /^licen[cs]e/i.test(file));
      return `${name} ${version} (${license})\n\n${file ? readFileSync(join(dir, file), "utf8") : ""}`;
    });
    this.emitFile({ type: "asset", fileName: "licenses.txt", source: texts.join("\n\n") });
  },
};

/** Writes FILE.gz and FILE.br beside each file, so that the server never compresses. */
const precompress = {
  name: "precompress",
  writeBundle({ dir }, bundle) {
    for (const name of Object.keys(bundle)) {
      const path = join(dir, name);
      const content = readFileSync(path);
      writeFileSync(`${path}.gz`, gzipSync(content, { level: 9 }));
      writeFileSync(`${path}.br`, brotliCompressSync(content));
    }
  },
};

export default defineConfig({
  // The server adapts the relative URLs of the page to the view, and src/lib/root.ts derives all others.
  base: "./",
  plugins: [licenses, precompress],
  build: {
    target: "es2022",
    // The content security policy allows no data: URLs.
    assetsInlineLimit: 0,
    chunkSizeWarningLimit: 800,
    modulePreload: false,
    reportCompressedSize: false,
    rolldownOptions: {
      onwarn(warning, warn) {
        // "use client" in libraries concerns only server-side rendering.
        if (warning.code !== "MODULE_LEVEL_DIRECTIVE") warn(warning);
      },
    },
  },
  server: { proxy: process.env.CAIRN_API ? { "/api": { target: process.env.CAIRN_API } } : {} },
});
