// Tests of the modules that write and read text: units and audit sentences.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import test from "node:test";
import { auditSentence, deedsOf } from "../src/lib/audit.ts";
import { parseQuantity, quantity } from "../src/lib/quantity.ts";
import { timeZone, withLocalTimes } from "../src/lib/format.ts";
import { runSteps } from "../src/pages/exports/steps.ts";

const openapi = execFileSync(process.env.CAIRN ?? "cairn", ["mgmt", "--print-openapi"], { maxBuffer: 2 ** 26 });
const deeds = deedsOf(JSON.parse(openapi));

test("a value with a unit is written exactly and read back", () => {
  const cases = [
    [300, "seconds", "5 min"],
    [86_400, "seconds", "1 day"],
    [3601, "seconds", "3,601 s"],
    [0, "bytes", "0 B"],
    [10 * 2 ** 30, "bytes", "10 GiB"],
    [5, "percent", "5%"],
    [1, "switch", "On"],
    [20_000, "port", "20000"],
    [10_000, "count", "10,000"],
    [2 ** 53 - 1, "bytes", "9,007,199,254,740,991 B"],
  ];
  for (const [value, unit, text] of cases)
    assert.deepEqual([quantity(value, unit), parseQuantity(text, unit)], [text, value]);
  assert.deepEqual(
    ["1.1h", "300", " 2 Days "].map((text) => parseQuantity(text, "seconds")),
    [3960, 300, 172_800],
  );
  for (const text of ["", "min", "0.5 s", "5 GiB", "-1", "1,5 h", "5 ms", "1e3", "9".repeat(20)]) {
    assert.equal(parseQuantity(text, "seconds"), undefined, text);
  }
});

test("the times in a text of the server take the browser's time zone", () => {
  process.env.TZ = "America/St_Johns";
  assert.equal(withLocalTimes("down since 2030-01-01 01:00:00 UTC."), "down since 2029-12-31 21:30:00.");
  assert.equal(withLocalTimes("2030-99-01 01:00:00 UTC"), "2030-99-01 01:00:00 UTC");
  assert.equal(timeZone(Date.UTC(2030, 6) / 1000), "America/St_Johns (UTC−02:30)");
});

test("requests and commands become sentences, also those that no table knows", () => {
  const cases = {
    'POST /api/v1/volumes {"name":"vm1","size":1073741824,"tags":{"a":"b"}}':
      "Created volume “vm1” (size 1 GiB, tag a=b).",
    'DELETE /api/v1/volumes/7?trash=true (volume "a \\"b\\"")': 'Moved volume “a "b"” to the trash.',
    'POST /api/v1/volumes/a%20b/rollback {"snapshot":"s"}': "Rolled back volume “a b” (snapshot s).",
    'POST /api/v1/volumes/a/snapshots {"name":"s"}': "Created snapshot “s” of volume “a”.",
    "PUT /api/v1/volumes/a/snapshots/s/protection": "Protected snapshot “s” of volume “a”.",
    'PUT /api/v1/hosts/a/address {"address":"10.0.0.3"}': "Requested a new address for host “a” (address 10.0.0.3).",
    'PUT /api/v1/hosts/a/ha-node {"spare":true}': "Added host “a” to high availability (spare: yes).",
    "POST /api/v1/iscsi/targets/db/stop": "Stopped iSCSI target “db”.",
    'POST /api/v1/iscsi/accounts {"secret":"(hidden)","user":"u"}': "Created an iSCSI account (user u).",
    'PATCH /api/v1/config {"values":{"k":5}}': "Changed the settings (k=5).",
    "POST /api/v1/replications/failover": "Failed over a replication.",
    "GET /api/v1/s3/buckets/b/objects?prefix=&limit=9": "Listed the objects of S3 bucket “b” (limit 9).",
    'POST /api/v1/policies {"keep":{"daily":7,"last":0},"name":"p"}': "Created policy “p” (keep daily=7).",
    "POST /api/v1/volume-imports?dry_run=true": "Checked whether they could import a volume.",
    'POST /api/v1/files/clones {"source":"/a"}': "Cloned a file (source /a).",
    'PUT /api/v1/security/hardening/nvme {"accepted":true}':
      "Changed the acceptance of the unsafe setting “nvme” (accepted: yes).",
    'PATCH /api/v1/projects/acme {"quota":1073741824}': "Changed project “acme” (quota 1 GiB).",
    "POST /api/v1/damage/7/reset-header": "Reset the lost header of “7”.",
    "DELETE /api/v1/metadata-servers/2": "Removed metadata server “2”.",
    "DELETE /api/v1/sso": "Switched off single sign-on.",
    "GET /api/v1/gadgets": "Read the gadgets.",
    "DELETE /api/v1/gadget-policies/g": "Deleted gadget policy “g”.",
    "POST /api/v1/gadgets/g/polish": "Requested the polish of gadget “g”.",
    'POST /api/v1/gadgets/%zz/start {"cut":"sho': "Started gadget “%zz”.",
    "cairn -c one volume delete 'a b' -y": "Deleted volume “a b”.",
    "cairn snapshot create vm1 s": "Created snapshot “s” of volume “vm1”.",
    "cairn directory snapshot create /d s": "Created snapshot “s” of directory “/d”.",
    "cairn directory snapshot restore /d s f --overwrite":
      "Restored from snapshot “s” of directory “/d” (f --overwrite).",
    "DELETE /api/v1/directory-snapshots/s?path=/d": "Deleted directory snapshot “s” (path /d).",
    'POST /api/v1/directory-snapshots/s/restore?path=/d {"file":"f"}':
      "Restored files from the directory snapshot “s” (path /d, file f).",
    "GET /api/v1/backup-targets/nas/backups/b/entries": "Listed the content of backup “b” on target “nas”.",
    'POST /api/v1/backup-targets/nas/restore {"backups":["bucket/b"],"key":"(hidden)","overwrite":true}':
      "Restored backups from target “nas” (backups bucket/b, overwrite: yes).",
    "cairn s3 user create ann": "Created S3 user “ann”.",
    "cairn iscsi lun-add -t db -s 1G": "Added an iSCSI LUN (-t db -s 1G).",
    "cairn volume import a.img a": "Imported a volume (a.img a).",
    "cairn rm-cs 1025": "Removed disk “1025”.",
    "cairn set-config k=5": "Changed the settings (k=5).",
    "cairn export create vm1": "Created export “vm1”.",
    "cairn gadget polish delete": "Ran the command “cairn gadget polish delete”.",
  };
  for (const [request, text] of Object.entries(cases)) {
    assert.deepEqual(auditSentence(`ann from ::1: ${request}`, true, quantity, deeds), {
      text,
      origin: "from ::1",
      outcome: "",
    });
  }
});

test("every operation that changes something has a readable sentence", () => {
  const operations = Object.entries(JSON.parse(openapi).paths).flatMap(([path, methods]) =>
    Object.keys(methods).map((method) => [method.toUpperCase(), path]),
  );
  const changes = operations.filter(([method]) => method !== "GET");
  assert.ok(changes.length > 200, `${changes.length} operations`);
  const faults = changes.flatMap(([method, path]) => {
    const { text } = auditSentence(`ann: ${method} ${path.replace(/\{(\w+)\}/g, "<$1>")}`, true, quantity, deeds);
    const words = text.replace(/“<\w+>”/g, "");
    const checks = {
      "names nothing that the path names": path.includes("{") && words === text,
      "takes a word of the path for a name": words.includes("“"),
      "takes a name for a word": words.includes("<"),
      "takes an action for a thing": /^Requested the /.test(text),
      "has a word that only the path uses": /\b(kv|csi|msm|security)\b/.test(words),
    };
    return Object.keys(checks)
      .filter((fault) => checks[fault])
      .map((fault) => `${method} ${path} needs a deed in its rules: "${text}" ${fault}`);
  });
  assert.deepEqual(faults, []);
});

test("a failed attempt never reads as done, whatever its names say", () => {
  const cases = {
    'token:ci: POST /api/v1/users {"name":"} was refused x"} was refused with status 403: no': [
      "Tried to create user “} was refused x”.",
      "It was refused with status 403: no",
    ],
    "cli:root on h: cairn volume delete 'a was refused or' was refused or failed: it's in use": [
      "Tried to delete volume “a was refused or”.",
      "It was refused or failed: it's in use",
    ],
    "(unknown) from ::1: the login was refused with status 401": ["Tried to log in.", "It was refused with status 401"],
  };
  for (const [event, expected] of Object.entries(cases)) {
    const { text, outcome } = auditSentence(event, false, quantity, deeds);
    assert.deepEqual([text, outcome], expected);
  }
});

test("an audit event is worded from its fields", () => {
  const none = { origin: "for a: b", words: [], method: "", target: "", body: "", outcome: "was refused" };
  const cases = [
    [{ kind: "command", words: ["-c", "x", "volume", "delete", "'a b'"] }, "Tried to delete volume “a b”."],
    [{ kind: "http", method: "DELETE", target: "/api/v1/volumes/7", volume: "vm1" }, "Tried to delete volume “vm1”."],
    [{ kind: "http", method: "POST", target: "/api/v1/users", body: '{"name":"ann"}' }, "Tried to create user “ann”."],
    [{ kind: "command", words: ["volume", "delete", "7", "-y", "#", "'a b'"] }, "Tried to delete volume “7” (a b)."],
    [{ kind: "login" }, "Tried to log in."],
  ];
  for (const [fields, text] of cases) {
    const expected = { text, origin: "for a: b", outcome: "It was refused" };
    assert.deepEqual(auditSentence({ ...none, ...fields }, false, quantity, deeds), expected);
  }
});

test("an audit event says what else a change has done", () => {
  const request = { kind: "http", origin: "", words: [], method: "DELETE", target: "/api/v1/sso", body: "" };
  const { text, outcome } = auditSentence({ ...request, outcome: "matched nothing" }, true, quantity, deeds);
  assert.deepEqual([text, outcome], ["Switched off single sign-on.", "It matched nothing"]);
});

test("a step whose answer was lost is named, and the steps before it are undone", async () => {
  const undone = [];
  const step = (name, run) => ({ run, creates: { name, command: `rm ${name}`, undo: async () => undone.push(name) } });
  const steps = [step("a", async () => {}), step("b", async () => {}), step("c", () => Promise.reject("No answer."))];
  await assert.rejects(
    runSteps(steps, { describe: String, isUncertain: () => true }),
    /The c may have been created.*\nrm c\n/,
  );
  assert.deepEqual(undone, ["b", "a"]);
});
