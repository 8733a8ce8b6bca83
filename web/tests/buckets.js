// Drives the pages of a bucket and the fields of policies. tests/tests/it/s3/management.rs sets the cluster up.

import assert from "node:assert/strict";
import { text } from "node:stream/consumers";
import {
  act,
  button,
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

const API = setting("CAIRN_API");
const NAME = "<img src=x onerror=alert(1)> 100% a+ü.html";
const FOLDER = "a b//../";
const CONTENT = "<script>alert(1)</script>";

const incidents = [];
const browser = await launch("MAP *.web.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
const page = await newPage(browser, incidents);
const json = async (command) => JSON.parse(await shell(`cairn -o json ${command}`));
const shows = (words) => page.getByRole("main").getByText(words).first().waitFor();

async function check() {
  await loaded(page);
  incidents.push(...(await violations(page)));
  await page.emulateMedia({ colorScheme: "dark" });
  await page.locator("html[data-theme=dark]").waitFor();
  incidents.push(...(await violations(page, ["color-contrast"])));
  await page.emulateMedia({ colorScheme: "light" });
  await page.locator("html[data-theme=light]").waitFor();
}

async function choose(files, fields) {
  const dialog = await open(page, "Upload", fields);
  const toFile = ([name, content]) => ({ name, mimeType: "text/html", buffer: Buffer.from(content) });
  await dialog.getByLabel("Files").setInputFiles(Object.entries(files).map(toFile));
  return dialog;
}

async function objects() {
  await page.goto(`${API}/s3/buckets#token=${setting("CAIRN_API_TOKEN")}`);
  await act(page, "Create bucket", { Name: "files" });
  await link(page, "files").click();
  await submit(await choose({ [NAME]: CONTENT, large: "x".repeat(2 << 20) }, { Folder: FOLDER }));
  for (const name of ["a b/", "/", "../"]) await link(page.getByRole("table"), name).click();
  await shows("2 MiB");
  await check();

  const [download] = await Promise.all([
    page.waitForEvent("download"),
    button(page, `Download ${FOLDER}${NAME}`).click(),
  ]);
  assert.equal(await text(await download.createReadStream()), CONTENT);
  await submit(await open(page, `Share ${FOLDER}${NAME}`));
  const url = await page.getByRole("group", { name: "Link" }).locator("code").textContent();
  assert.equal(await (await page.request.get(new URL(url).href)).text(), CONTENT);
  await cancel(page);
  // Opened as a page, it is saved too.
  await Promise.all([page.waitForEvent("download"), page.evaluate((to) => location.assign(to), download.url())]);

  const again = await choose({ large: "y" });
  await assert.rejects(submit(again), /exists already/);
  await cancel(page);
}

async function settingsAndVersions() {
  const folder = page.url();
  await link(page, "Bucket settings").click();
  await act(page, "Enable versioning");
  await act(page, "Add rule", { Name: "logs", "Keys that start with": "logs/", "Days until objects expire": "30" });
  const rule = await open(page, "Edit logs", { "Days until old versions are deleted": "7" });
  await shell(await commandOf(rule));
  await cancel(page);
  await act(page, "Allow public access");
  const policy = await open(page, "Edit policy");
  await policy.getByRole("button", { name: /^Example/ }).click();
  await submit(policy);
  for (const words of ["Expires objects after 30 days. Deletes old versions after 7 days.", /^Public$/])
    await shows(words);
  await shows("This bucket is public.");
  await check();
  await act(page, "Delete logs");
  await act(page, "Remove policy");
  const left = { versioning: "enabled", lifecycle: [], policy: null, policy_is_public: false };
  const { encryption, object_lock, public_access_block, anyone_can_read, anyone_can_write, ...rest } =
    await json("s3 bucket get-config files");
  assert.deepEqual(rest, { ...left, website: null, website_hosts: [] });
  assert.deepEqual([encryption, object_lock, anyone_can_read, anyone_can_write], [null, null, false, false]);
  assert.ok(!Object.values(public_access_block).includes(true));

  await page.goto(folder);
  await act(page, `Delete ${FOLDER}large`);
  await button(page, "All versions").click();
  await shows("Delete marker");
  const { version } = (await json("s3 object list files --recursive --versions")).find((it) => it.kind !== "object");
  await act(page, `Delete ${FOLDER}large, version ${version}`);
  assert.equal((await json("s3 object list files --recursive")).length, 2);
}

async function paging() {
  const put = (n) => page.request.put(`${API}/api/v1/s3/buckets/files/object?key=many/${1000 + n}`, { data: "x" });
  for (let n = 0; n < 110; n += 10) await Promise.all(Array.from({ length: 10 }, (_, at) => put(n + at)));
  await page.goto(`${API}/s3/buckets/files?prefix=many/`);
  await shows("1099");
  await button(page, "Next page").click();
  await shows("1109");
  await page.getByLabel("Name starts with").fill("1042");
  await page.getByRole("table").getByText("1043").waitFor({ state: "detached" });
  await shows("1042");
}

async function folders() {
  await page.goto(`${API}/s3/buckets/files`);
  await loaded(page);
  const dataTransfer = await page.evaluateHandle(() => {
    const transfer = new DataTransfer();
    transfer.items.add(new File(["x"], "dropped.txt", { type: "text/plain" }));
    return transfer;
  });
  await page.getByRole("table").dispatchEvent("drop", { dataTransfer });
  await submit(page.getByRole("dialog"));
  await (await open(page, "Details of dropped.txt")).getByText("text/plain").waitFor();
  incidents.push(...(await violations(page)));
  await cancel(page);

  const [archive] = await Promise.all([page.waitForEvent("download"), button(page, "Download many/").click()]);
  assert.match(await shell(`tar -tf '${await archive.path()}'`), /1000\n[^]*1109\n$/);

  // A folder that has gained an object since it was counted stays whole.
  for (const name of ["many/", "dropped.txt"]) await page.getByLabel(`Select ${name}`, { exact: true }).check();
  const dialog = await open(page, "Delete selected");
  await dialog.getByText("111 objects").waitFor();
  await page.request.put(`${API}/api/v1/s3/buckets/files/object?key=many/new`, { data: "x" });
  await submit(dialog);
  await page.getByRole("list", { name: "Failed" }).getByText("many/").first().waitFor();
  await cancel(page);
  assert.equal((await json("s3 object list files --recursive")).length, 2 + 111);
  await act(page, "Delete many/");
  assert.equal((await json("s3 object list files --recursive")).length, 2);
}

async function protection() {
  await link(page, "Bucket settings").click();
  await act(page, "Edit encryption", { "Encrypt new objects with": { option: "AES256" } });
  await act(page, "Enable object lock", { "Retention of new versions": { option: "governance" }, Days: "2" });
  await act(page, "Block public access");
  await shows("Blocked.");
  await check();
  const { encryption, object_lock, public_access_block } = await json("s3 bucket get-config files");
  assert.deepEqual([encryption.algorithm, object_lock], ["AES256", { mode: "governance", days: 2 }]);
  assert.ok(!Object.values(public_access_block).includes(false));
}

async function website() {
  const statement = { Effect: "Allow", Principal: "*", Action: "s3:GetObject", Resource: "arn:aws:s3:::site/*" };
  await shell(`set -e; cd "$CAIRN_QUICKSTART_DIR"; mkdir -p site/blog
    echo '<h1>Home</h1><a href="blog">Blog</a>' > site/index.html
    echo '<link rel="stylesheet" href="style.css"><h1>Blog</h1>' > site/blog/index.html
    echo 'h1 { color: rgb(1, 2, 3) }' > site/blog/style.css
    echo '<h1>Lost</h1>' > site/404.html
    cairn s3 bucket create site --owner ann
    cairn s3 object upload --recursive site '' site
    cairn s3 bucket set-public-access site allowed
    echo '${JSON.stringify({ Statement: statement })}' | cairn s3 bucket set-policy site -`);
  await page.goto(`${API}/s3`);
  await act(page, "Add website host", { Host: "*.web.test" });
  await check();
  await page.goto(`${API}/s3/buckets/site/settings`);
  await act(page, "Edit website", { "Error document": "404.html" });
  await act(page, "Add redirect", { "Keys that start with": "news/", With: "blog/" });
  for (const words of ["site.web.test", "/news/*"]) await shows(words);
  await check();

  const site = `http://site.web.test:${new URL((await json("s3 status")).gateways[0].endpoint).port}`;
  const visitor = await newPage(browser, []);
  const visit = async (path) => {
    const response = await visitor.goto(site + path);
    return [response.status(), new URL(visitor.url()).pathname, await visitor.locator("h1").textContent()];
  };
  assert.deepEqual(await visit("/"), [200, "/", "Home"]);
  assert.deepEqual(await visit("/blog"), [200, "/blog/", "Blog"]);
  assert.equal(await visitor.locator("h1").evaluate((title) => getComputedStyle(title).color), "rgb(1, 2, 3)");
  assert.deepEqual(await visit("/news/"), [200, "/blog/", "Blog"]);
  assert.deepEqual(await visit("/nowhere"), [404, "/nowhere", "Lost"]);

  await act(page, "Delete redirect 1");
  assert.deepEqual((await json("s3 bucket get-config site")).website.rules, []);
  await act(page, "Remove website");
  assert.deepEqual(await visit("/nowhere"), [404, "/nowhere", "404 Not Found"]);
  await page.goto(`${API}/s3`);
  await act(page, "Remove *.web.test");
  await shows("No website hosts");
}

async function policies() {
  await shell("cairn policy create old --keep daily=3 --tag old");
  const session = await page.context().newCDPSession(page);
  await session.send("Emulation.setTimezoneOverride", { timezoneId: "Europe/Berlin" });
  await page.goto(`${API}/policies`);
  const dialog = await open(page, "Create policy", { Name: "night", Hourly: "", Weekly: "4", "Time of day": "2:30" });
  assert.equal(
    await commandOf(dialog),
    "cairn policy create night --keep daily=7,weekly=4 --at 02:30 --time-zone Europe/Berlin",
  );
  incidents.push(...(await violations(page)));
  await submit(dialog);
  await shows("Daily at 02:30");
  await check();
  await act(page, "Edit old", { Runs: { option: "h" }, "Interval in hours": "6" });
  const stored = (await json("policy list")).map(({ policy }) => [policy.at, policy.time_zone, policy.every_seconds]);
  assert.deepEqual(stored, [
    ["02:30", "Europe/Berlin", null],
    [undefined, undefined, 6 * 3600],
  ]);
}

try {
  for (const step of [objects, settingsAndVersions, paging, folders, protection, website, policies]) await step();
  assert.deepEqual(incidents, []);
} catch (error) {
  console.error(`${page.url()} shows:\n${await page.locator("body").innerText()}`);
  throw error;
} finally {
  await browser.close();
}
