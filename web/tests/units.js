// Tests of the modules that need no browser.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import test from "node:test";
import { cairn, quote } from "../src/lib/command.ts";
import { bytes, errorText, exactSize, listText, parseList, parseSize } from "../src/lib/format.ts";
import { reportedHealth } from "../src/lib/health.ts";
import { isSame } from "../src/lib/same.ts";
import { lineage } from "../src/pages/volumes/lineage.ts";
import { treeOf } from "../src/pages/hosts/tree.ts";

test("a shell reads each quoted word as it was", () => {
  const words = ["", "a b", "it's", '"$HOME"', "`id`", "$(id)", "a\\b", "*", "~", "#x", "{a,b}", "!!", "é\n;", "k=v"];
  const printed = execFileSync("sh", ["-c", `printf '%s\\0' ${words.map(quote).join(" ")}`], { encoding: "utf8" });
  assert.deepEqual(printed.split("\0").slice(0, -1), words);
});

test("names and values that start with a dash are not read as options", () => {
  const options = { tag: ["-a", "b"], tier: 0, template: "", shrink: false, f: true };
  assert.equal(
    cairn("volume create", ["-x", "1G"], options),
    "cairn volume create --tag=-a --tag b --tier 0 -f -- -x 1G",
  );
});

test("a comma in a tag is not read as a list", () => {
  assert.equal(cairn("volume list", [], { tag: "dn=a,b=c" }), String.raw`cairn volume list --tag 'dn=a\,b=c'`);
});

test("sizes are parsed and written without loss", () => {
  assert.deepEqual(["4096", "10G", "1.5 TiB", " 2mb "].map(parseSize), [
    4096,
    10 * 2 ** 30,
    1.5 * 2 ** 40,
    2 * 2 ** 20,
  ]);
  for (const text of ["", "G", "-1G", "1e3", "1,5G", "10X", "9000P"]) assert.equal(parseSize(text), undefined, text);
  for (const size of [0, 4096, 2 ** 30 + 4096, 3 * 2 ** 40]) assert.equal(parseSize(exactSize(size)), size);
  assert.deepEqual([0, 1023, 2 ** 20 - 1, 1536].map(bytes), ["0 B", "1023 B", "1 MiB", "1.5 KiB"]);
});

test("an error loses the marks of a terminal, and keeps its names and commands", () => {
  assert.deepEqual(["leave out `encryption_key`", "1 object(s) of `a_b`; run `cairn x --y`"].map(errorText), [
    "Leave out the encryption key.",
    "1 object of “a_b”; run “cairn x --y”.",
  ]);
});

test("a list is read back as it was written", () => {
  const items = ["a b", "customer=Acme, Inc", '"', 'k="v"', '"a", "b"', " edge ", "a\\", "\\,", "é\n", ",", "k=v=w"];
  assert.deepEqual(parseList(listText(items)), items);
  assert.equal(listText(["a=1", "b"]), "a=1, b");
  assert.deepEqual(parseList(' a ,, k="x, y" , 5" disk, "open'), ["a", "k=x, y", '5" disk', '"open']);
});

test("values are the same whatever the order of their fields, and only then", () => {
  assert.ok(isSame({ a: [1, { b: "c" }], d: null }, { e: undefined, a: [1, { b: "c" }] }));
  const different = [{ a: 1 }, { a: "1" }, { a: 1, b: "" }, { a: [1] }, { a: [1, 2] }, { a: [2, 1] }, [], {}, null];
  for (const one of different) for (const other of different) assert.equal(isSame(one, other), one === other);
});

const snapshot = (id, parent, clones = []) => ({
  id,
  parent_id: parent,
  created_ns: id,
  clones: clones.map((id) => ({ id })),
});
const drawn = (rows) => rows.map(({ lane, key }) => `${"  ".repeat(lane)}${key}`);

test("after a rollback the abandoned snapshots are a branch", () => {
  const snapshots = [snapshot(1, null), snapshot(2, 1, [9]), snapshot(3, 2), snapshot(4, 1)];
  const rows = lineage(snapshots, 4);
  assert.deepEqual(drawn(rows), ["snapshot 1", "  snapshot 2", "    clone 9", "  snapshot 3", "snapshot 4", "now"]);
  assert.deepEqual(rows[2].passing, [0, 1]);
});

test("a long chain stays in one lane, also if it starts in another volume", () => {
  const rows = lineage(
    Array.from({ length: 20_000 }, (_, at) => snapshot(at + 1, at)),
    20_000,
  );
  assert.equal(rows.filter(({ lane }) => lane === 0).length, 20_001);
});

test("the tree has only the failure domains that are in use", () => {
  const host = (name, rack, id) => ({ id: name, name, site: "", room: "", row: "", rack, servers: [{ id }] });
  const rows = treeOf([host("h10", "a", 1), host("h2", "a", 2), host("h3", "", 3)]);
  assert.deepEqual(
    rows.map(({ depth, name }) => `${depth} ${name}`),
    ["0 (not set)", "1 h3", "2 CS#3", "0 a", "1 h2", "2 CS#2", "1 h10", "2 CS#1"],
  );
});

test("a manager does not call a cluster with alerts healthy", () => {
  assert.equal(reportedHealth({ health: "healthy", alert_count: 0 }), "healthy");
  assert.equal(reportedHealth({ health: "healthy", alert_count: 1 }), "has_alerts");
});
