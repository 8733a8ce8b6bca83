// The daily work with volumes, in a browser whose time zone is not UTC. The steps build on each other.

import assert from "node:assert/strict";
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
  openAsShown,
  setting,
  shell,
  submit,
  violations,
} from "./harness.js";

const API = setting("CAIRN_API");
const ODD = `bulk-<b>it's $(c)`;

const incidents = [];
const browser = await launch();
const page = await newPage(browser, incidents, { timezoneId: "Asia/Kolkata" });

const json = async (command) => JSON.parse(await shell(`cairn -o json ${command}`));
const row = (text) => page.getByRole("row").filter({ hasText: text });
const region = (name) => page.getByRole("region", { name, exact: true });
const select = (name) => page.getByRole("checkbox", { name: `Select ${name}`, exact: true }).click();
const selected = (number) => page.getByText(`${number} selected`, { exact: true }).waitFor();
const check = async () => incidents.push(...(await violations(page)));

async function go(path) {
  await page.goto(API + path);
  await loaded(page);
}

async function withAll(number, action, fields) {
  await select("all");
  await selected(number);
  return open(page, action, fields);
}

/** Submits a dialog that is followed by another, and returns the text of that one's part `role`. */
async function finish(dialog, role, name) {
  await submit(dialog);
  const part = page.getByRole("dialog").getByRole(role, { name });
  const text = await (role === "group" ? part.locator("code") : part).textContent();
  await check();
  await cancel(page);
  return text;
}

const steps = {
  async "selected volumes are changed together, and a failure does not stop the others"() {
    await shell(`for name in bulk-a bulk-b "bulk-<b>it's \\$(c)"; do cairn volume create "$name" 1G; done`);
    await shell("cairn volume create apart 1G && cairn snapshot create bulk-b taken");
    await go(`/volumes?search=bulk-#token=${setting("CAIRN_API_TOKEN")}`);
    await submit(await withAll(3, "Tags", { "Tags to set": "env=test" }));
    await submit(await withAll(3, "Settings", { "IOPS limit": "700" }));
    const changed = (await json("volume list --tag env=test")).map((it) => [it.name, it.iops_limit]);
    assert.deepEqual(
      changed,
      [ODD, "bulk-a", "bulk-b"].map((name) => [name, 700]),
    );

    const dialog = await withAll(3, "Take snapshots", { Name: "taken" });
    await check();
    assert.match(await finish(dialog, "list", "Failed"), /^bulk-b: .*exists/);
    await selected(1);
    await select("bulk-a");
    const group = await open(page, "Take snapshots", { Name: "both" });
    await group.getByLabel("At one instant").click();
    await submit(group);
    const snapshots = (await json("snapshot list")).map((it) => `${it.volume}@${it.name}`);
    assert.deepEqual(snapshots, [`${ODD}@taken`, "bulk-a@taken", "bulk-a@both", "bulk-b@taken", "bulk-b@both"]);
  },

  async "selected snapshots are protected and deleted, and selected volumes go to the trash"() {
    await link(page, "bulk-a").click();
    await select("taken");
    await act(page, "Protect selected");
    await button(page, "Unprotect taken").waitFor();
    assert.match(await finish(await withAll(2, "Delete selected"), "list", "Failed"), /^taken: .*protected/);
    assert.deepEqual(
      (await json("snapshot list bulk-a")).map(({ name }) => name),
      ["taken"],
    );

    await go("/volumes?search=apart");
    await select("apart");
    await page.getByLabel("Search by name").fill("bulk-");
    await link(page, "bulk-b").waitFor();
    assert.match(await finish(await withAll(3, "Delete"), "list", "Failed"), /^bulk-a: .*protected/);
    assert.deepEqual((await json("volume trash")).map(({ name }) => name).sort(), [ODD, "bulk-b"]);
  },

  async "an action spares a volume that has changed since it was shown"() {
    await shell("for name in old-a old-b; do cairn volume create $name 1M --tag state=old; done");
    await go("/volumes?tag=state%3Dold");
    await select("all");
    await selected(2);
    await shell("cairn volume set old-b tag.state=live && cairn volume rename old-b billing");
    const dialog = await open(page, "Delete");
    await dialog.getByText("and left out: old-b").waitFor();
    await submit(dialog);

    await go("/volumes/billing");
    assert.ok(await openAsShown(page, "Delete"));
    await shell("cairn volume set billing tag.state=vital");
    await assert.rejects(submit(page.getByRole("dialog")), /has changed/);
    await cancel(page);
    const left = (await json("volume list --tag state")).map(({ name }) => name);
    assert.deepEqual(left, ["billing"]);
  },

  async "an export that fails halfway is undone, or names what is left"() {
    await go("/volumes/apart");
    const refuse = (route) => route.fulfill({ status: 409, json: { detail: "refused by the test" } });
    await page.route("**/iscsi/targets/apart/start", refuse);
    const dialog = await open(page, "Export to a host");
    await button(dialog, "Export").click();
    await dialog.getByRole("alert").getByText("Nothing is left behind").waitFor();
    assert.doesNotMatch(await shell("cairn iscsi list; cairn iscsi account-list"), /apart/);

    await page.route("**/iscsi/targets/apart?*", refuse);
    await button(dialog, "Export").click();
    const text = await dialog.getByRole("alert").getByText("The target apart is left").textContent();
    await shell(text.split("\n")[2]);
    await page.unrouteAll();
    await cancel(page);
  },

  async "a volume is exported from its page, and the commands for the initiator work"() {
    const dialog = await open(page, "Export to a host", { "Allowed initiators": "127.0.0.1" });
    await check();
    const commands = await finish(dialog, "group", "Commands for the initiator");
    const lines = (await shell(`iscsiadm() { echo "$@"; }\n${commands}`)).trim().split("\n");
    const [portal, , user, secret] = lines.map((line) => line.split(" ").at(-1));
    const iqn = lines[4].split(" ")[3];
    assert.deepEqual([iqn, user, secret.length], [(await json("iscsi list --target apart")).iqn, "apart", 16]);
    const credentials = `LIBISCSI_CHAP_USERNAME=${user} LIBISCSI_CHAP_PASSWORD=${secret}`;
    assert.match(
      await shell(`${credentials} iscsi-readcapacity16 iscsi://${portal}/${iqn}/1`),
      /Total size:1073741824/,
    );
    await region("Exports").getByText("Allowed: 127.0.0.1").waitFor();

    await go("/volumes/bulk-a");
    const second = await open(page, "Export to a host");
    await button(second, "NVMe/TCP").click();
    const shown = await finish(second, "group", "Commands for the initiator");
    const { nqn, running, namespaces } = await json("nvme list bulk-a");
    assert.deepEqual([running, namespaces[0].volume], [true, "bulk-a"]);
    assert.match(shown, new RegExp(`nvme connect -t tcp -a 127.0.0.1 -s \\d+ -n ${nqn} --dhchap-secret DHHC-1:`));
  },

  async "the page of a volume names its client, its policies and its backups"() {
    await shell(`head -c 4096 /dev/urandom > "$CAIRN_QUICKSTART_DIR/image" &&
      cairn volume import "$CAIRN_QUICKSTART_DIR/image" kept --replicas 4:2 --tag keep=yes &&
      cairn policy create hourly --keep hourly=24 --tag keep=yes &&
      cairn backup target add nas "$CAIRN_QUICKSTART_DIR/nas" && cairn backup create kept &&
      cairn backup policy create nightly --tag absent --keep daily=7`);
    await go("/volumes/demo");
    await region("Exports").getByRole("row").filter({ hasText: "NBD" }).first().waitFor();
    await go("/volumes/kept");
    await region("Protection").getByText("hourly keeps 24 hourly").waitFor();
    await region("Protection").getByText("1 backup on nas").waitFor();
    assert.equal(await link(page, "nightly").count(), 0);
    await check();
  },

  async "settings have units, and the audit log has sentences"() {
    await go("/settings");
    await row("mds.wd.offline_tout").getByText("5 min").first().waitFor();
    const dialog = await open(page, "Change mds.wd.offline_tout", { Value: "1.5 h" });
    assert.equal(await commandOf(dialog), "cairn config set mds.wd.offline_tout=5400s");
    await submit(dialog);
    await row("mds.wd.offline_tout").getByText("90 min").waitFor();
    await go("/audit");
    for (const text of [
      "Moved volume “bulk-b” to the trash",
      "Tried to move volume “bulk-a”",
      "Created volume “apart” (1G).",
    ]) {
      await page.getByText(text).waitFor();
    }
  },

  async "a lost disk shows in the list, on both pages and on the overview, in one time zone"() {
    process.kill(Number(setting("CAIRN_TEST_CS_PID")), "SIGKILL");
    await go("/volumes");
    await page
      .getByRole("row")
      .filter({ has: link(page, "kept") })
      .getByText("Degraded")
      .waitFor();
    await link(page, "kept").click();
    await region("Disks").getByRole("row").filter({ hasText: "Inactive" }).getByRole("link").click();
    await link(region("Volumes"), "kept").waitFor();
    await page.getByText(/^Times are in Asia\/(Kolkata|Calcutta) \(UTC\+05:30\)/).waitFor();
    const since = await region("Needs attention")
      .getByText(/since \d{4}-/)
      .first()
      .textContent();
    const [time] = /\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(?! UTC)/.exec(since);
    assert.ok(Math.abs(Date.parse(`${time.replace(" ", "T")}+05:30`) - Date.now()) < 3_600_000, since);
    await go("/");
    await region("Health")
      .getByRole("definition")
      .getByText(/I\/O continues|disk stays away/)
      .first()
      .waitFor();
  },

  async "at phone width the menu folds, and no page scrolls sideways"() {
    await page.setViewportSize({ width: 390, height: 800 });
    const menu = page.getByRole("navigation", { name: "Sections" });
    await menu.waitFor({ state: "hidden" });
    await button(page, "Menu").click();
    await link(menu, "Volumes").click();
    await heading(page, "Volumes").waitFor();
    await menu.waitFor({ state: "hidden" });
    await check();
    for (const path of ["/", "/volumes", "/volumes/kept", "/audit", "/events", "/settings"]) {
      await go(path);
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390, path);
    }
    const isCut = (it) => it.getBoundingClientRect().right > 390 || it.scrollWidth > it.clientWidth + 1;
    for (const path of ["/hosts", "/policies", "/backups", "/trash", "/clients", "/settings"]) {
      await go(path);
      for (const cell of await page.locator("main td:first-child, main td.actions").elementHandles()) {
        assert.ok(!(await cell.evaluate(isCut)), `${path}: ${await cell.textContent()}`);
      }
    }
  },
};

try {
  for (const [name, step] of Object.entries(steps)) {
    console.log(`${name} ...`);
    await step();
    assert.ok(incidents.length === 0, incidents.join("\n"));
  }
} catch (error) {
  console.error(`${page.url()} shows:\n${await page.locator("body").innerText()}`);
  throw error;
} finally {
  await browser.close();
}
