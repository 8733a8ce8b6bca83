// What the browser test is made of. Every wait is for a condition, and its limit only catches a hang.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { promisify } from "node:util";
import axe from "axe-core";
import { chromium } from "playwright-core";

const HANG_MS = 240_000;

export function setting(name) {
  assert.ok(process.env[name], `${name} is not set; tests/tests/it/console.rs runs this test`);
  return process.env[name];
}

/** `rules` may replace the rules that resolve host names. */
export function launch(rules = "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1") {
  return chromium.launch({
    executablePath: setting("CHROMIUM"),
    timeout: HANG_MS,
    // The browser must contact nothing but loopback.
    args: ["--disable-gpu", "--disable-quic", "--no-proxy-server", `--host-resolver-rules=${rules}`],
  });
}

/** A page with cookies of its own. Whatever must never happen on it is added to `incidents`. */
export async function newPage(browser, incidents, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, ...options });
  context.setDefaultTimeout(HANG_MS);
  const page = await context.newPage();
  page.on("pageerror", (error) => incidents.push(`uncaught: ${error.stack}`));
  page.on("console", (message) => {
    if (/Content.Security.Policy/.test(message.text())) incidents.push(message.text());
  });
  page.on("dialog", (dialog) => {
    incidents.push(`a script opened a dialog: ${dialog.message()}`);
    void dialog.dismiss();
  });
  page.on("request", (request) => {
    if (new URL(request.url()).hostname !== "127.0.0.1") incidents.push(`request to ${request.url()}`);
  });
  return page;
}

/** Runs a command line in a shell that knows the cluster, and returns its output. */
export async function shell(command) {
  return (await promisify(execFile)("sh", ["-c", command])).stdout;
}

export const button = (scope, name) => scope.getByRole("button", { name, exact: true });
export const link = (scope, name) => scope.getByRole("link", { name, exact: true });
export const heading = (page, name) => page.getByRole("heading", { level: 1, name, exact: true });

/** Waits until the page has its title and no panel is loading. */
export async function loaded(page) {
  await page.locator("main:has(h1):not(:has([aria-busy]))").waitFor();
}

/** The serious and critical violations on the page. With `rules`, only those are checked. */
export async function violations(page, rules) {
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
  const found = await page.evaluate(async (runOnly) => {
    const scope = document.querySelector("dialog[open]") ?? document;
    return (await window.axe.run(scope, { resultTypes: ["violations"], preload: false, ...(runOnly && { runOnly }) }))
      .violations;
  }, rules);
  return found
    .filter(({ impact }) => impact === "serious" || impact === "critical")
    .flatMap(({ id, nodes }) =>
      nodes.map(({ html, failureSummary }) => `${page.url()}: ${id}: ${html}: ${failureSummary}`),
    );
}

/** Opens an action's dialog, and says whether its things are still as the page showed them. */
export async function openAsShown(page, action) {
  // A live update can move or disable the button at the moment of the click.
  do await button(page, action).click();
  while ((await page.locator("dialog").count()) === 0);
  await page.locator("dialog[open]:not(:has(footer [aria-busy], .skeleton))").waitFor();
  return (await page.locator("dialog footer").getByText("It has changed.").count()) === 0;
}

/** Opens an action's dialog and fills in its fields, by label. */
export async function open(page, action, fields = {}) {
  // The page may not show the previous change yet.
  for (const end = Date.now() + HANG_MS; !(await openAsShown(page, action)); await cancel(page)) {
    assert.ok(Date.now() < end, `the dialog “${action}” keeps saying that its things have changed`);
  }
  const dialog = page.getByRole("dialog");
  for (const [label, value] of Object.entries(fields)) {
    const field = dialog.getByLabel(label, { exact: true });
    if (value.option) await field.selectOption(value.option);
    else await field.fill(value);
  }
  return dialog;
}

export function commandOf(dialog) {
  return dialog.getByRole("group", { name: "Command line" }).locator("code").textContent();
}

/** Carries out the dialog's action, after checking that `cairn` knows the command and the options that it shows. */
export async function submit(dialog) {
  for (const line of (await commandOf(dialog)).split("\n")) await shell(`${line} --help`);
  const form = await dialog.elementHandle();
  await dialog.locator("footer .primary").click();
  const failure = dialog.getByRole("alert");
  const outcome = await Promise.race([
    form.waitForElementState("hidden"),
    // This wait is left behind when the action succeeds.
    form.waitForSelector("[role=alert]").catch(() => undefined),
  ]);
  if (outcome) assert.fail(`the action failed: ${await failure.textContent()}`);
}

export async function act(page, action, fields) {
  await submit(await open(page, action, fields));
}

export async function cancel(page) {
  await page.keyboard.press("Escape");
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

/** A TCP relay to `url` whose connections can be cut, as by a network failure. */
export async function relay(url) {
  const sockets = new Set();
  let isCut = false;
  const server = createServer((near) => {
    if (isCut) return void near.destroy();
    const far = connect(Number(new URL(url).port), "127.0.0.1");
    for (const [from, to] of [
      [near, far],
      [far, near],
    ]) {
      sockets.add(from);
      from.on("error", () => to.destroy()).pipe(to);
    }
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return {
    url: `http://127.0.0.1:${server.address().port}`,
    cut() {
      isCut = true;
      sockets.forEach((socket) => socket.destroy());
    },
    restore() {
      isCut = false;
    },
  };
}

/** The cells, badges and buttons that are cut, or lie beyond their panel. It runs in the page. */
export function hiddenParts() {
  const parts = document.querySelectorAll("main :is(.scroll, td, .two-lines, .badge, .status, .button, h1, h2)");
  const isCut = (part) =>
    part.scrollWidth > part.clientWidth + 1 ||
    (part.matches(".two-lines") && part.scrollHeight > part.clientHeight + 1) ||
    part.getBoundingClientRect().right > (part.closest(".panel") ?? document.body).getBoundingClientRect().right + 1;
  return [...parts].filter(isCut).map((part) => `${location.pathname}: ${part.className}: ${part.textContent}`);
}
