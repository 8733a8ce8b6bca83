// Two consoles behind one nginx, with path prefixes, Basic authentication, and with and without TLS.

import assert from "node:assert/strict";
import { act, button, heading, launch, link, loaded, setting, shell } from "./harness.js";

const [plain, tls] = setting("CAIRN_TEST_PORTS").split(" ");
const tokens = setting("CAIRN_TEST_TOKENS").split(" ");
const browser = await launch("MAP cairn.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
const context = await browser.newContext({
  httpCredentials: { username: "staff", password: "secret" },
  ignoreHTTPSErrors: true,
  viewport: { width: 1280, height: 800 },
});
context.setDefaultTimeout(120_000);
const page = await context.newPage();
const incidents = [];
page.on("pageerror", (error) => incidents.push(error.stack));
page.on("response", (response) => {
  // The browser would forget the proxy's password after a 401 of the console.
  if ([401, 404].includes(response.status())) incidents.push(`${response.status()} for ${response.url()}`);
});

// The name is not that of loopback, so that the browser sends no `Sec-Fetch-Site` over plain HTTP.
for (const [index, origin] of [`https://cairn.test:${tls}`, `http://cairn.test:${plain}`].entries()) {
  const [one, two] = [`${origin}/storage/one`, `${origin}/two`];
  await page.goto(`${one}/exports/iscsi#token=${tokens[0]}`);
  await button(page, "Log out").waitFor();
  await page.goto(`${two}/volumes`);
  await page.getByRole("heading", { name: "Log in to Cairn" }).waitFor();
  await page.goto(`${two}/volumes#token=${tokens[1]}`);
  await loaded(page);

  // Only the event stream tells the page of this volume.
  await shell(`cairn volume create outside${index} 1M`);
  await link(page, `outside${index}`).waitFor();
  await act(page, "Create volume", { Name: `inside${index}`, Size: "1M" });
  await heading(page, `inside${index}`).waitFor();
  assert.match(page.url(), new RegExp(`^${two}/volumes/\\d+$`));
  await page.reload();
  await heading(page, `inside${index}`).waitFor();
  await loaded(page);
  if (process.env.CAIRN_TEST_SCREENSHOT) await page.screenshot({ path: process.env.CAIRN_TEST_SCREENSHOT });
  await button(page, "Log out").click();
  await page.getByRole("heading", { name: "Log in to Cairn" }).waitFor();

  await page.goto(one);
  await link(page.getByRole("navigation", { name: "Sections" }), "Volumes").click();
  await heading(page, "Volumes").waitFor();
  assert.equal(page.url(), `${one}/volumes`);
}
await browser.close();
assert.deepEqual(incidents, []);
