// Drives the pages of groups at a recovery site. tests/tests/it/clusters/groups.rs sets the clusters up.

import assert from "node:assert/strict";
import {
  act,
  cancel,
  heading,
  hiddenParts,
  launch,
  link,
  loaded,
  newPage,
  open,
  setting,
  submit,
  violations,
} from "./harness.js";

const incidents = [];
const browser = await launch();
const page = await newPage(browser, incidents);

async function visit(group) {
  await page.getByRole("main").getByRole("link", { name: "Replication" }).click();
  await link(page, group).click();
  await heading(page, group).waitFor();
  await loaded(page);
}

const shows = (text) => page.getByRole("main").getByText(text).first().waitFor();

try {
  await page.goto(setting("CAIRN_TEST_LOGIN"));
  await page.getByRole("link", { name: "Data protection" }).click();
  await visit("web");
  for (const text of ["left behind by a failover: swap", "From quickstart", /^rp-/]) await shows(text);
  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    await page.reload();
    await loaded(page);
    incidents.push(...(await violations(page)));
  }
  await act(page, "Test");
  const dialog = await open(page, "Fail over");
  await assert.rejects(submit(dialog), /would stay behind: swap/);
  await dialog.getByLabel("Go on even if").check();
  await submit(dialog);
  await shows("To quickstart");
  await act(page, "Fail back");
  await shows("From quickstart");

  await visit("bank");
  await act(page, "Test");
  await act(page, "Fail over");
  await shows("To quickstart");
  await act(page, "Fail back");
  await shows("From quickstart");

  await page.getByRole("main").getByRole("link", { name: "Replication" }).click();
  await act(page, "Replicate", { "Or every volume with this tag": "vm=nothing" });
  await page.getByRole("dialog", { name: "Nothing is replicated yet" }).waitFor();
  await cancel(page);
  await page.setViewportSize({ width: 1024, height: 768 });
  await page.getByRole("table", { name: "Rules" }).waitFor();
  incidents.push(...(await page.evaluate(hiddenParts)));
  await act(page, "End the rule for vm=nothing to quickstart");
  await page.getByRole("table", { name: "Rules" }).waitFor({ state: "detached" });
  assert.deepEqual(incidents, []);
} finally {
  await browser.close();
}
