// Drives the routine operations. tests/tests/it/operations.rs sets the cluster and the drives up.

import assert from "node:assert/strict";
import { open as openFile, readFile } from "node:fs/promises";
import { hostname } from "node:os";
import {
  act,
  cancel,
  commandOf,
  launch,
  link,
  loaded,
  newPage,
  open,
  setting,
  shell,
  submit,
  violations,
} from "./harness.js";

const DRIVE = setting("CAIRN_TEST_DRIVE");
const MARKUP = "<b>a & b";

const incidents = [];
const browser = await launch();
const page = await newPage(browser, incidents);

const check = async () => incidents.push(...(await violations(page)));
const json = async (command) => JSON.parse(await shell(`cairn -o json ${command}`));
const confirm = (dialog, word) => dialog.getByLabel("to confirm").fill(word);

async function visit(section) {
  await page.getByRole("navigation", { name: "Sections" }).getByRole("link", { name: section }).click();
  await loaded(page);
}

async function download(action) {
  const [file] = await Promise.all([page.waitForEvent("download"), act(page, action)]);
  return [file.suggestedFilename(), await file.path()];
}

try {
  await page.goto(setting("CAIRN_TEST_LOGIN"));
  await act(page, "Invite a host");
  await page.getByRole("dialog").getByText("cairn node join cairn-join-").waitFor();
  await cancel(page);

  let dialog = await open(page, "Add a disk", { Disk: { option: DRIVE } });
  await dialog.getByLabel("Erase what it holds").check();
  await dialog.getByText(`This erases ${DRIVE} on ${hostname()}`).waitFor();
  assert.equal(await commandOf(dialog), `cairn disk create ${DRIVE} --force`);
  await dialog.getByText("Type the confirmation first.").waitFor();
  await confirm(dialog, `${hostname()}:${DRIVE}`);
  await check();
  const drive = await openFile(DRIVE, "r+");
  await drive.write("meanwhile", 8192);
  await drive.sync();
  await drive.close();
  await assert.rejects(submit(dialog), /has changed since the plan/);
  await dialog.getByLabel("I have checked the new plan").click();
  await dialog.locator("footer .primary").click();
  await page.getByRole("dialog", { name: "Start the server" }).getByText("cairn cs run -r").waitFor();
  await cancel(page);

  dialog = await open(page, "Place a service", { Domains: "s3.example.com" });
  await dialog.getByLabel("Serve HTTPS").check();
  await check();
  await submit(dialog);
  const [{ options }] = await json("service list");
  assert.deepEqual([options.tls, options.domains], [true, ["s3.example.com"]]);

  dialog = await open(page, "Remove MDS#2");
  await confirm(dialog, "2");
  await check();
  await submit(dialog);
  await check();

  await visit("Maintenance");
  await page.getByText("Ready to finalize").waitFor();
  await check();
  dialog = await open(page, "Finalize upgrade");
  await confirm(dialog, "finalize");
  await submit(dialog);
  await page.getByText("No upgrade in progress").waitFor();
  const [bundleName, bundle] = await download("Download support bundle");
  assert.match(bundleName, /^cairn-report-hand-\d+\.tgz$/);
  assert.match(await shell(`tar -tzf '${bundle}'`), /stat\.json/);
  const [backupName, backup] = await download("Download metadata backup");
  assert.match(backupName, /^hand-\d+\.cairn$/);
  assert.ok((await readFile(backup)).includes(MARKUP));

  await visit("Files");
  await link(page, "projects").click();
  await act(page, `Clone ${MARKUP}`, { "Path of the clone": "/projects/copy" });
  dialog = await open(page, "Attributes of copy", { Tier: { option: "2" } });
  await dialog.getByLabel("everything below it").check();
  await check();
  await submit(dialog);
  assert.equal((await json("get-attr -p /projects/copy/notes")).tier, "2");
  await check();
  await link(page, MARKUP).click();
  await link(page, "notes").waitFor();
  assert.deepEqual(incidents, []);
} catch (error) {
  console.error(`${page.url()} shows:\n${await page.locator("body").innerText()}`);
  throw error;
} finally {
  await browser.close();
}
