// Drives Chromium against a real quickstart cluster. The steps build on each other.

import assert from "node:assert/strict";
import { hostname } from "node:os";
import {
  act,
  button,
  cancel,
  commandOf,
  heading,
  launch,
  link,
  loaded,
  newPage,
  open,
  relay,
  setting,
  shell,
  submit,
  violations,
} from "./harness.js";
import { truthSteps } from "./truth.js";

const API = setting("CAIRN_API");
const TOKEN = setting("CAIRN_API_TOKEN");
/** A chunk server of the cluster that this test may kill. */
const VICTIM_PID = Number(setting("CAIRN_TEST_CS_PID"));

const MARKUP = "<img src=x onerror=alert(1)>";
const NQN = "nqn.2014-08.org.example:web";
const PASSWORD = "correct horse";

const incidents = [];
const browser = await launch();
const page = await newPage(browser, incidents);

const health = () => page.getByRole("region", { name: "Health" });
const row = (text) => page.getByRole("row").filter({ hasText: text });

/** Follows links by their names, without loading the page again. */
async function visit(on, section, ...names) {
  await on.getByRole("navigation", { name: "Sections" }).getByRole("link", { name: section }).click();
  for (const name of names)
    await on
      .getByRole("main")
      .getByRole("link", { name, exact: typeof name === "string" })
      .first()
      .click();
  await loaded(on);
}

const steps = {
  async "without a session there is only the login page"() {
    await page.goto(`${API}/volumes#token=wrong`);
    await page.getByRole("alert").getByText("This link did not log you in").waitFor();
    incidents.push(...(await violations(page)));
  },

  async "the link logs in and leaves no trace of its token"() {
    const response = await page.goto(`${API}/#token=${TOKEN}`);
    assert.match(response.headers()["content-security-policy"], /default-src 'none'; script-src 'self';/);
    await health().getByText("Healthy", { exact: true }).waitFor();
    assert.equal(page.url(), `${API}/`);
    const entries = await page.evaluate(() => window.navigation.entries().map(({ url }) => url));
    assert.deepEqual(entries, [`${API}/volumes`, `${API}/`]);
    const [cookie, ...others] = await page.context().cookies();
    assert.deepEqual([cookie.httpOnly, cookie.sameSite, others], [true, "Strict", []]);
    const readable = await page.evaluate(() => [document.cookie, localStorage.length, sessionStorage.length]);
    assert.deepEqual(readable, ["", 0, 0]);
    await page.evaluate(() => (window.isSameDocument = true));
  },

  async "a volume with markup in its name is created, snapshotted and cloned"() {
    await visit(page, "Volumes");
    const dialog = await open(page, "Create volume", { Name: MARKUP, Size: "1G", Tags: "env=test" });
    assert.equal(await commandOf(dialog), `cairn volume create '${MARKUP}' 1G --tag env=test`);
    incidents.push(...(await violations(page)));
    await submit(dialog);
    await heading(page, MARKUP).waitFor();
    await act(page, "Take snapshot", { Name: "first" });
    await act(page, "Clone first", { Name: "copy" });
    await heading(page, "copy").waitFor();
    await link(page, `${MARKUP}@first`).click();
    await link(page.getByRole("table", { name: "Snapshots" }), "copy").waitFor();
    assert.equal(await page.locator("main img").count(), 0);
    assert.equal(JSON.parse(await shell("cairn -o json volume info copy")).parent, `${MARKUP}@first`);
  },

  async "a volume is resized, limited, tagged and rolled back"() {
    await act(page, "Resize", { "New size": "2G" });
    await act(page, "Limits", { "IOPS limit": "500", "Bandwidth limit": "20M" });
    await act(page, "Edit", { "Value of tag 1": "prod" });
    const info = async () => JSON.parse(await shell(`cairn -o json volume info '${MARKUP}'`));
    const { size, iops_limit: iops, bandwidth_limit: bandwidth, tags } = await info();
    assert.deepEqual([size, iops, bandwidth, tags], [2 ** 31, 500, 20 * 2 ** 20, { env: "prod" }]);
    const dialog = await open(page, "Roll back to first");
    await dialog.getByLabel("Keep the current content as a snapshot").uncheck();
    await dialog.getByText("since snapshot first").waitFor();
    await submit(dialog);
    assert.equal((await info()).size, 2 ** 30);
  },

  async "the command of a dialog does the same in a shell, and the list follows by itself"() {
    const name = `-it's $(a) "b" 100%`;
    await visit(page, "Volumes");
    const command = await commandOf(await open(page, "Create volume", { Name: name, Size: "1.5G" }));
    await cancel(page);
    await shell(command);
    await row(name).getByText("1.5 GiB").waitFor();

    await page.keyboard.press("/");
    await page.keyboard.type("100%");
    await page.getByText("1 matching volume").waitFor();
    assert.equal(new URL(page.url()).searchParams.get("search"), "100%");

    await link(page, name).click();
    await loaded(page);
    const dialog = await open(page, "Delete");
    await dialog.getByLabel("Keep it in the trash").uncheck();
    await dialog.getByText("is lost for good").waitFor();
    assert.ok(await button(dialog, "Delete").isDisabled());
    await dialog.getByRole("textbox").fill(name);
    await button(dialog, "Delete").click();
    await heading(page, "Volumes").waitFor();
    assert.ok(!(await shell("cairn volume list")).includes("100%"));
    assert.deepEqual(JSON.parse(await shell("cairn -o json volume trash")), []);
  },

  async "a rollback keeps what it replaces, and a protected snapshot cannot be deleted"() {
    await shell("cairn volume create mistake 1G && cairn snapshot create mistake old");
    await visit(page, "Volumes", "mistake");
    await act(page, "Roll back to old", { "Name of that snapshot": "replaced" });
    await act(page, "Protect replaced");
    await row("replaced").getByText("Protected", { exact: true }).waitFor();
    assert.ok(await button(page, "Delete replaced").isDisabled());
    assert.ok(await button(page, "Delete").isDisabled());
    await shell("cairn snapshot unprotect mistake@replaced && cairn snapshot protect mistake@old");
    await button(page, "Protect replaced").waitFor();
    await act(page, "Unprotect old");
    await button(page, "Protect old").waitFor();
  },

  async "a volume goes to the trash, comes back under another name, and is purged"() {
    const dialog = await open(page, "Delete");
    await dialog.getByText("its 2 snapshots can be restored for 7 days").waitFor();
    assert.equal(await commandOf(dialog), "cairn volume delete mistake --trash");
    incidents.push(...(await violations(page)));
    await submit(dialog);
    await visit(page, "Volumes", "Trash");
    await row("mistake").getByText("7 days").waitFor();
    await act(page, "Restore mistake", { Name: "rescued" });
    await heading(page, "rescued").waitFor();
    await row("replaced").waitFor();

    await visit(page, "Volumes", "Trash");
    await page.getByText("The trash is empty").waitFor();
    await shell("cairn volume delete rescued --trash");
    await act(page, "Purge rescued", { "Type rescued to confirm": "rescued" });
    await page.getByText("The trash is empty").waitFor();
    // The tours of the pages then meet a row.
    await shell(`cairn volume create '${MARKUP}2' 1G && cairn volume delete '${MARKUP}2' --trash`);
    await row(`${MARKUP}2`).waitFor();
    assert.equal(await page.locator("main img").count(), 0);
  },

  async "an image is uploaded as a volume and downloaded again"() {
    const disk = Buffer.alloc(2 ** 20, "a disk");
    await visit(page, "Volumes");
    const dialog = await open(page, "Import image", { Tags: "os=test" });
    const choose = (name, buffer) => dialog.getByLabel("Image file").setInputFiles({ name, mimeType: "", buffer });
    await choose("other.img", Buffer.from("KDMV"));
    await button(dialog, "Import").click();
    await dialog.getByRole("alert").getByText("VMDK image").waitFor();
    await choose("uploaded.img", disk);
    assert.equal(await commandOf(dialog), "cairn volume import uploaded.img uploaded --tag os=test");
    incidents.push(...(await violations(page)));
    await button(dialog, "Import").click();
    await heading(page, "uploaded").waitFor();
    const started = page.waitForEvent("download");
    await act(page, "Download image", { Format: { option: "raw" } });
    const download = await started;
    assert.equal(download.suggestedFilename(), "uploaded.raw");
    assert.ok(disk.equals(Buffer.concat(await (await download.createReadStream()).toArray())));
  },

  async "a disabled button says why"() {
    // The list first shows what it had before the import, and then its rows move.
    await visit(page, "Volumes");
    await link(page, "uploaded").waitFor();
    await link(page, "demo").click();
    await page.getByText("In use", { exact: true }).waitFor();
    await button(page, "Delete").focus();
    await page.getByRole("tooltip").getByText("The volume is in use by").waitFor();
    await page.keyboard.press("Enter");
    assert.equal(await page.getByRole("dialog").count(), 0);
  },

  async "templates, silences, channels, users, tokens and settings are changed"() {
    await visit(page, "Volumes", "Templates");
    await act(page, "Create template", { Name: "gold", Replicas: "3:2", "IOPS limit": "900" });
    await row("gold").getByText("900 IOPS").waitFor();
    await visit(page, "Alerts", "Silences");
    await act(page, "Create silence", { Host: "elsewhere", Comment: MARKUP });
    await row(MARKUP).waitFor();
    await visit(page, "Alerts", "Channels");
    await act(page, "Add channel", { Name: "hook", Kind: { option: "webhook" }, URL: `${API}/nowhere` });
    const edit = await open(page, "Edit hook");
    await edit.getByRole("checkbox").uncheck();
    await submit(edit);
    await row("hook").getByText("Disabled").waitFor();
    await visit(page, "Users and tokens");
    await act(page, "Create user", { Name: "vera", Password: PASSWORD, "Once more": PASSWORD });
    await visit(page, "Users and tokens", "Tokens");
    await act(page, "Create token", { Name: "backup", Expires: { option: "30" } });
    const secret = await page.getByRole("dialog", { name: "Token backup" }).locator("code").textContent();
    await cancel(page);
    const session = await fetch(`${API}/api/v1/session`, { headers: { authorization: `Bearer ${secret}` } });
    assert.equal((await session.json()).role, "viewer");
    await visit(page, "Settings");
    await act(page, "Change mds.wd.offline_tout", { Value: "3000 s" });
    await row("mds.wd.offline_tout").getByText("Changed").waitFor();
    await visit(page, "Events and audit", "Audit");
    await row("vera").first().waitFor();
  },

  async "a volume is exported over iSCSI"() {
    await visit(page, "Exports");
    await act(page, "Create account", { User: "initiator", Secret: PASSWORD });
    const dialog = await open(page, "Create target", { Name: "web" });
    await dialog.getByLabel("Require CHAP").check();
    await dialog.getByLabel("CHAP accounts").fill("initiator");
    await submit(dialog);
    await act(page, "Add LUN", { Volume: "copy" });
    await link(page.getByRole("table", { name: "LUNs" }), "copy").waitFor();
    assert.deepEqual(JSON.parse(await shell("cairn -o json iscsi list --target web")).users, ["initiator"]);
  },

  async "a volume is exported over NVMe"() {
    await visit(page, "Exports", "NVMe/TCP");
    await act(page, "Create subsystem", { Name: NQN, "Allowed hosts": `${NQN}-host` });
    await act(page, "Add namespace", { Volume: MARKUP });
    await link(page.getByRole("table", { name: "Namespaces" }), MARKUP).waitFor();
    assert.deepEqual(JSON.parse(await shell(`cairn -o json nvme list ${NQN}`)).hosts, [`${NQN}-host`]);
  },

  async "a directory gets a quota"() {
    await shell("cairn directory create /limited");
    await visit(page, "Volumes", "Directory quotas");
    await act(page, "Set quota", { Directory: "/limited", "Size limit": "2G" });
    await page.getByRole("table", { name: "Directory quotas" }).getByText("/limited").waitFor();
    assert.equal(JSON.parse(await shell("cairn -o json directory quotas"))[0].quota_bytes, 2 ** 31);
  },

  async "files come back from a snapshot of their directory"() {
    const exists = (path) => shell(`cairn directory show '${path}'`);
    await shell(`cairn directory create -p '/kept/${MARKUP}/notes'`);
    await visit(page, "Files", "Snapshots");
    for (const name of ["first", "second"]) await act(page, "Take snapshot", { Directory: "/kept", Name: name });
    await shell(`cairn directory delete '/kept/${MARKUP}/notes'`);
    await visit(page, "Files", "Snapshots", "first", MARKUP);
    await act(page, "Restore notes");
    await exists(`/kept/${MARKUP}/notes`);
    await assert.rejects(act(page, "Restore notes"), /exists already/);
    await cancel(page);
    await act(page, "Restore this directory", { "Restore to": "/kept/again" });
    await exists("/kept/again/notes");
    await visit(page, "Files", "Snapshots");
    await act(page, "Delete second of /kept");
    const left = JSON.parse(await shell("cairn -o json directory snapshot list /kept"));
    assert.equal(left.map(({ name }) => name).join(), "first");
  },

  async "a directory is exported over NFS"() {
    await visit(page, "Exports", "NFS");
    await act(page, "Export directory", { Directory: "/", Networks: "127.0.0.0/8" });
    await page.getByRole("table", { name: "NFS exports" }).getByText("127.0.0.0/8").waitFor();
    assert.deepEqual(JSON.parse(await shell("cairn -o json nfs export list"))[0].networks, ["127.0.0.0/8"]);
    await page.getByText("No NFSv4 clients").waitFor();
  },

  async "an S3 user is created, limited, disabled and loses a key"() {
    await visit(page, "Object storage", "S3 users");
    await act(page, "Create S3 user", { Name: "archive", "Size limit": "1G" });
    const key = await page.getByRole("group", { name: "Access key", exact: true }).locator("code").textContent();
    await cancel(page);
    await act(page, "Quota of archive", { "Size limit": "", "Object limit": "9" });
    await act(page, "Disable archive");
    await act(page, `Revoke ${key}`);
    const { quota, disabled, keys } = JSON.parse(await shell("cairn -o json s3 user info archive"));
    assert.deepEqual([quota, disabled, keys], [{ bytes: null, objects: 9 }, true, []]);
  },

  async "an S3 user gets a limited key and a bucket"() {
    await visit(page, "Object storage", "S3 users");
    await act(page, "Add key for archive", { Bucket: "scans", Prefix: "2030/" });
    await page.getByRole("group", { name: "Secret key", exact: true }).waitFor();
    await cancel(page);
    await visit(page, "Object storage", "Buckets");
    await act(page, "Create bucket", { Name: "scans" });
    const { buckets, keys } = JSON.parse(await shell("cairn -o json s3 user info archive"));
    assert.deepEqual([buckets, keys[0].policy.includes("scans/2030/*")], [["scans"], true]);
    // This cluster has no gateway. buckets.js uses one.
    await link(page, "scans").click();
    await page.getByText("No S3 gateway is running").waitFor();
    incidents.push(...(await violations(page)));
    await link(page, "Bucket settings").click();
    await act(page, "Enable versioning");
    await button(page, "Suspend versioning").waitFor();
    incidents.push(...(await violations(page)));
    await shell("cairn s3 bucket delete scans --yes");
  },

  async "a volume is backed up, restored, verified and put on a schedule"() {
    const place = `${(await shell("echo $CAIRN_QUICKSTART_DIR")).trim()}/backups`;
    await shell("cairn volume create saved 4M --tag nightly");
    await visit(page, "Data protection", "Backups");
    const coverage = page.getByRole("table", { name: "Coverage" });
    await coverage.getByRole("row").filter({ hasText: "saved" }).getByText("Uncovered").waitFor();
    await act(page, "Add target", { Name: "nas", Place: place });
    await act(page, "Back up", { Volumes: "saved" });
    await shell("cairn job wait");
    const [{ id }] = JSON.parse(await shell("cairn -o json backup list"));
    await act(page, `Restore ${id}`, { Name: "returned" });
    await act(page, `Verify ${id}`);
    await shell("cairn job wait && cairn volume delete returned -y");
    await act(page, `Delete ${id}`);
    await act(page, "Create policy", { Name: "nightly", "Volumes with these tags": "nightly" });
    await button(page, "Run nightly").waitFor();
    incidents.push(...(await violations(page)));
    await act(page, "Delete nightly");
    await shell("cairn job wait");
    assert.ok(!(await shell("cairn backup list")).includes(id));
  },

  async "a part of a directory comes back from its backup"() {
    await shell(`cairn directory create -p '/saved/${MARKUP}/notes'`);
    await visit(page, "Data protection", "Backups");
    await act(page, "Back up", { Directories: "/saved" });
    await shell(`cairn job wait && cairn directory delete '/saved/${MARKUP}/notes'`);
    const { id } = JSON.parse(await shell("cairn -o json backup list")).find(({ kind }) => kind === "directory");
    await link(page, "/saved").click();
    await link(page, MARKUP).click();
    await act(page, "Restore notes");
    incidents.push(...(await violations(page)));
    await shell(`cairn job wait && cairn directory show '/saved/${MARKUP}/notes'`);
    await visit(page, "Data protection", "Backups");
    await act(page, `Delete ${id}`);
  },

  async "the object store gets an encoding"() {
    await visit(page, "Object storage");
    await act(page, "Set redundancy", { "Replicas or encoding": "2+1" });
    assert.equal(JSON.parse(await shell("cairn -o json s3 status")).encoding, "2+1");
  },

  async "a drain shows its dry run first"() {
    await visit(page, "Hosts and disks", /^CS#/);
    const dialog = await open(page, "Drain and remove");
    await dialog.getByRole("group", { name: "Dry run" }).getByText("would move").waitFor();
    await shell(`${await commandOf(dialog)} --help`);
    incidents.push(...(await violations(page)));
    await cancel(page);
  },

  async "the drain of a host checks the quorum"() {
    await visit(page, "Hosts and disks");
    await page.getByRole("link", { name: /^CS#/ }).first().waitFor();
    const dialog = await open(page, "Drain a host");
    await dialog.getByText("which is no majority").waitFor();
    await cancel(page);
  },

  async "the overview turns degraded without a reload when a chunk server is killed"() {
    await visit(page, "Overview");
    await health().getByText("Healthy", { exact: true }).waitFor();
    process.kill(VICTIM_PID, "SIGKILL");
    await health().getByText("Degraded", { exact: true }).waitFor();
    await health().getByText("3 of 4").waitFor();
    await health()
      .getByText(/CS#\d+/)
      .first()
      .waitFor();
    assert.ok(await page.evaluate(() => window.isSameDocument));
  },

  ...truthSteps(page, incidents),

  async "every page passes axe in both themes and fits 1280 pixels"() {
    await tour(page, PAGES, async () => {
      incidents.push(...(await violations(page)));
      await page.emulateMedia({ colorScheme: "dark" });
      await page.locator("html[data-theme=dark]").waitFor();
      incidents.push(...(await violations(page, ["color-contrast"])));
      await page.emulateMedia({ colorScheme: "light" });
      await page.locator("html[data-theme=light]").waitFor();
      const tooWide = await page.evaluate(() =>
        [document.documentElement, ...document.querySelectorAll(".scroll")].some(
          (box) => box.scrollWidth > box.clientWidth,
        ),
      );
      if (tooWide) incidents.push(`${page.url()} scrolls sideways`);
    });
  },

  async "a viewer logs in with a password, and every action says which role it needs"() {
    const viewer = await newPage(browser, incidents);
    await viewer.goto(`${API}/settings?show=changed`);
    await viewer.getByLabel("User").fill("vera");
    await viewer.getByLabel("Password").fill(PASSWORD);
    await viewer.keyboard.press("Enter");
    await viewer.getByText("mds.wd.offline_tout").first().waitFor();
    await tour(viewer, PAGES, async () => {
      const names = await viewer.locator("main .button").evaluateAll((buttons) => {
        const reasonOf = (it) => document.getElementById(it.getAttribute("aria-describedby"))?.textContent ?? "";
        const isRefused = (it) => it.ariaDisabled === "true" && /^This needs the role \w+\.$/.test(reasonOf(it));
        return buttons.filter((it) => !isRefused(it)).map((it) => it.textContent);
      });
      assert.deepEqual(
        names.filter(
          (name) =>
            !/^(Copy|Try again|Refresh|Mount|Connect|CA file|Newest|Older|Limited|Download CSV|[A-Z]+-\d+)$/.test(name),
        ),
        [],
        viewer.url(),
      );
      if (["/users", "/tokens", "/sso", "/stopped", "/alerts/channels"].includes(new URL(viewer.url()).pathname))
        await viewer.locator("main .state").getByText("This needs the role admin.").waitFor();
    });
    await visit(viewer, "Volumes");
    await viewer.getByRole("checkbox", { name: "Select all" }).click();
    await button(viewer.getByRole("group", { name: "Selection" }), "Delete").focus();
    await viewer.getByRole("tooltip").getByText("This needs the role operator.").waitFor();
    await visit(viewer, "Usage");
    const [file] = await Promise.all([viewer.waitForEvent("download"), button(viewer, "Download CSV").click()]);
    assert.match(file.suggestedFilename(), /^usage-.*\.csv$/);
    await shell("cairn user delete vera");
    await heading(viewer, "Log in to Cairn").waitFor();
    await viewer.context().close();
  },

  async "a list of 100,000 volumes draws and requests only what is in view"() {
    // Only this route is simulated, with copies of a real volume.
    const sample = await (await page.request.get(`${API}/api/v1/volumes/demo`)).json();
    const offsets = new Set();
    const isList = ({ pathname, searchParams }) =>
      pathname === "/api/v1/volumes" && searchParams.get("search") === "vm";
    await page.route(isList, (route) => {
      const query = new URL(route.request().url()).searchParams;
      const offset = Number(query.get("offset"));
      offsets.add(offset);
      const items = Array.from({ length: Number(query.get("limit")) }, (_, at) => ({
        ...sample,
        name: `vm${offset + at}`,
      }));
      return route.fulfill({ json: { items, total: 100_000, next_cursor: null } });
    });
    await page.goto(`${API}/volumes?search=vm`);
    await link(page, "vm0").waitFor();
    await page.locator(".virtual").evaluate((list) => list.scrollTo(0, list.scrollHeight));
    await link(page, "vm99999").waitFor();
    assert.ok((await page.locator("tr").count()) < 100);
    assert.ok(offsets.size <= 5, `requested ${[...offsets]}`);
    await page.unrouteAll({ behavior: "ignoreErrors" });
  },

  async "a lost connection is shown, and what was missed appears when it is back"() {
    const network = await relay(API);
    await page.goto(`${network.url}/volumes`);
    await link(page, "demo").waitFor();
    network.cut();
    await page.getByText("Connection lost").waitFor();
    await shell("cairn volume create meanwhile 1G");
    network.restore();
    await link(page, "meanwhile").waitFor();
    await page.getByText("Connection lost").waitFor({ state: "detached" });
    await button(page, "Log out").click();
    await heading(page, "Log in to Cairn").waitFor();
    assert.deepEqual(await page.context().cookies(), []);
  },
};

/** Every page, as the links that lead to it. */
const PAGES = [
  ["Overview"],
  ["Hosts and disks"],
  ["Hosts and disks", /^CS#/],
  ["Hosts and disks", hostname()],
  ["Volumes"],
  ["Volumes", MARKUP],
  ["Volumes", "Trash"],
  ["Volumes", "Templates"],
  ["Volumes", "Attachments"],
  ["Volumes", "Directory quotas"],
  ["Files"],
  ["Files", "Snapshots"],
  ["Files", "Snapshots", "first"],
  ["Maintenance"],
  ["Exports"],
  ["Exports", "web"],
  ["Exports", "NVMe/TCP"],
  ["Exports", "NVMe/TCP", NQN],
  ["Exports", "NFS"],
  ["Object storage"],
  ["Object storage", "Buckets"],
  ["Object storage", "S3 users"],
  ["Data protection"],
  ["Data protection", "Backups"],
  ["Data protection", "Replication"],
  ["Data protection", "Peers"],
  ["Data protection", "Manager and witness"],
  ["Clients"],
  ["Clients", /^CL#/],
  ["Alerts"],
  ["Alerts", "Silences"],
  ["Alerts", "Channels"],
  ["Alerts", "Rules"],
  ["Jobs"],
  ["Events and audit"],
  ["Events and audit", "Audit"],
  ["Usage"],
  ["Users and tokens"],
  ["Users and tokens", "Tokens"],
  ["Users and tokens", "Single sign-on"],
  ["Users and tokens", "Stopped"],
  ["Settings"],
];

async function tour(on, pages, check) {
  for (const path of pages) {
    await visit(on, ...path);
    assert.notEqual(await on.locator("h1").textContent(), "Error in the console", on.url());
    await check();
  }
}

/** The main path and one kill, for the gate. The soak runs all steps. */
const MAIN_STEPS = [
  "without a session there is only the login page",
  "the link logs in and leaves no trace of its token",
  "a volume with markup in its name is created, snapshotted and cloned",
  "the overview turns degraded without a reload when a chunk server is killed",
];

try {
  for (const name of setting("CAIRN_TEST_STEPS") === "main" ? MAIN_STEPS : Object.keys(steps)) {
    const started = performance.now();
    console.log(`${name} ...`);
    await steps[name]();
    assert.ok(incidents.length === 0, incidents.join("\n"));
    console.log(`  ok in ${((performance.now() - started) / 1000).toFixed(1)} s`);
  }
} catch (error) {
  console.error(`${page.url()} shows:\n${await page.locator("body").innerText()}`);
  throw error;
} finally {
  await browser.close();
}
