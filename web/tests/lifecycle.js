// Drives a rolling upgrade, a stop, a start and the deletion of a key. tests/tests/it/lifecycle.rs sets the cluster up.

import assert from "node:assert/strict";
import { act, commandOf, launch, link, newPage, open, setting, submit, violations } from "./harness.js";

const incidents = [];
const browser = await launch();
const page = await newPage(browser, incidents);

const check = async () => incidents.push(...(await violations(page)));
const confirm = (dialog, word) => dialog.getByLabel("to confirm").fill(word);

try {
  await page.goto(setting("CAIRN_TEST_LOGIN"));
  let dialog = await open(page, "Rolling upgrade");
  await dialog.getByText("On node1, restart <b>first.").waitFor();
  await dialog.getByText("mount on node1").waitFor();
  await dialog.getByText("Type the confirmation first.").waitFor();
  await confirm(dialog, "upgrade");
  await check();
  await submit(dialog);
  await page.getByText("Rolling upgrade is complete").waitFor();

  dialog = await open(page, "Stop cluster", { "Time limit of each step": "1 s" });
  assert.equal(await commandOf(dialog), "cairn cluster stop --timeout 1s");
  await dialog.getByText("Type the confirmation first.").waitFor();
  await confirm(dialog, "hand");
  await check();
  await submit(dialog);
  await page.getByText("Stop has failed").waitFor();
  await page.getByText("Still waiting for the client").waitFor();
  await page.getByText("The cluster is stopped in part.").waitFor();
  await check();
  await act(page, "Start cluster");
  await page.getByText("Start is complete").waitFor();

  await link(page, "Security").click();
  dialog = await open(page, "Delete key spare");
  await confirm(dialog, "spare");
  await check();
  await submit(dialog);
  await page.getByText("No keys").waitFor();
  assert.deepEqual(incidents, []);
} catch (error) {
  console.error(`${page.url()} shows:\n${await page.locator("body").innerText()}`);
  throw error;
} finally {
  await browser.close();
}
