// One step for each kind of fault that a page can have, at 1024 pixels and with names as long as real ones.
// With CAIRN_TEST_SCREENSHOTS=DIR, it saves a picture of each page.

import assert from "node:assert/strict";
import {
  act,
  button,
  cancel,
  commandOf,
  heading,
  hiddenParts,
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
const long = (end) => `prod-postgres-primary-eu-central-customer-billing-data-${end}`.padEnd(60, "0");
const [FIRST, SECOND] = [long("aaa01"), long("aaa02")];
const PVC = "pvc-0f8fad5b-d9cb-469f-a165-70867728950e";
const PASSWORD = "correct horse";

const incidents = [];
const browser = await launch();
const options = { viewport: { width: 1024, height: 768 }, timezoneId: "Asia/Kolkata" };
const page = await newPage(browser, incidents, options);

const json = async (command) => JSON.parse(await shell(`cairn -o json ${command}`));
const shows = (scope, text) => scope.getByText(text).first().waitFor();
const refuses = (dialog, reason) => shows(dialog.locator("footer"), reason);

async function go(path, on = page) {
  await on.goto(API + path);
  await loaded(on);
}

Object.assign(process.env, { FIRST, SECOND, PVC, PASSWORD });
await shell(`set -e
  cairn template create $FIRST replicas=3 iops-limit=1000
  cairn project create $PVC
  cairn volume create $FIRST 4M --tag cairn.sector-size=4096 --tag env=prod
  cairn volume create $SECOND 4M --template $FIRST
  head -c 1M /dev/urandom > "$CAIRN_QUICKSTART_DIR/disk.raw"
  cairn volume import "$CAIRN_QUICKSTART_DIR/disk.raw" $PVC
  cairn volume create named 4M
  cairn volume create $PVC-old 4M && cairn volume delete $PVC-old --trash
  cairn snapshot create $FIRST $SECOND && cairn snapshot protect $FIRST@$SECOND
  cairn volume clone $FIRST@$SECOND $PVC-clone
  cairn directory create -p /$FIRST/$PVC && cairn directory create /$FIRST/other
  cairn file set -p /$FIRST quota-bytes=2G
  cairn directory snapshot create /$FIRST $SECOND
  cairn nfs export create /$FIRST --network 127.0.0.0/8
  cairn policy create $FIRST --keep daily=7 --tag app=$PVC
  cairn backup target create $FIRST "$CAIRN_QUICKSTART_DIR/$FIRST"
  cairn backup policy create $FIRST --target $FIRST --keep daily=7 --tag app=$PVC
  cairn iscsi create -n $PVC && cairn iscsi lun create --target $PVC --volume $SECOND
  cairn nvme create $PVC && cairn nvme namespace create $PVC $SECOND
  echo "$PASSWORD" | cairn user create $FIRST --role admin --password-file /dev/stdin
  cairn s3 user create $FIRST
  cairn s3 bucket create $FIRST --owner $FIRST --versioned
  for key in $PVC folder/a folder/b; do echo x | cairn s3 object upload $FIRST $key -; done`);

const steps = {
  async "a job is followed to its end, and its failure stays on the page that started it"() {
    await go(`/backups?target=${FIRST}`);
    await act(page, "Back up", { Volumes: PVC });
    await shows(page, /^Backup of .* is done\.$/);
    const [{ id }] = await json(`backup list --target ${FIRST}`);
    await shell('find "$CAIRN_QUICKSTART_DIR/$FIRST/objects" -type f -size +100k -delete');
    await act(page, `Restore ${id}`, { Name: "returned" });
    const report = page.getByRole("region", { name: "Started jobs" });
    await shows(report, /^Restore of returned .* failed\.$/);
    await shows(report, /is missing .* option “salvage”/);
    incidents.push(...(await violations(page)));
    await button(report, "Dismiss").click();
    await report.waitFor({ state: "detached" });
  },

  async "nothing is called done that selects nothing, or that nothing serves"() {
    await assert.rejects(act(page, `Run ${FIRST}`), /Nothing matches/);
    await go("/policies");
    await assert.rejects(act(page, `Run ${FIRST}`), /selects no volume/);
    await go("/exports/nfs");
    await shows(page, "No NFS server is running");
    await act(page, "Export directory", { Directory: `/${FIRST}/other` });
    await shows(page, "but no NFS server is running");
  },

  async "a form refuses to save over the change of someone else"() {
    const key = "mds.wd.offline_tout";
    const forms = [
      ["/settings", `Change ${key}`, { Value: "3000 s" }, `config set ${key}=4000s`],
      ["/templates", `Edit ${FIRST}`, { "IOPS limit": "7" }, "template set $FIRST iops-limit=2000"],
      [`/volumes/${PVC}`, "Limits", { "IOPS limit": "700" }, "volume set $PVC iops-limit=2000"],
      [`/volumes/${PVC}`, "Edit", { Replicas: "2" }, "volume set $PVC tag.a=b"],
      [`/volumes/${PVC}`, "Resize", { "New size": "16M" }, "volume resize $PVC 8M"],
      [`/files?path=/${FIRST}`, "Edit attributes", { Redundancy: "3:2" }, "file set -p /$FIRST replicas=2"],
      ["/s3/buckets", `Quota of ${FIRST}`, { "Size limit": "1G" }, "s3 bucket set $FIRST --max-size 2G"],
      ["/s3/users", `Quota of ${FIRST}`, { "Size limit": "1G" }, "s3 user set $FIRST --max-size 2G"],
      ["/s3/users", `Limits of ${FIRST}`, { "Requests per second": "99" }, "s3 user set $FIRST --request-limit 50"],
    ];
    for (const [path, action, fields, other] of forms) {
      await go(path);
      const dialog = await open(page, action, action === "Edit attributes" ? { Redundancy: "3:3" } : fields);
      await shell(`cairn ${other}`);
      await assert.rejects(submit(dialog), /has changed or is gone/, action);
      await cancel(page);
      await act(page, action, fields);
    }
  },

  async "a form shows the present values and sends only what was changed"() {
    await go(`/files?path=/${FIRST}`);
    const dialog = await open(page, "Quota", { "File limit": "99" });
    assert.equal(await dialog.getByLabel("Size limit").inputValue(), "2G");
    assert.equal(await commandOf(dialog), `cairn file set -p /${FIRST} quota-files=99`);
    await submit(dialog);
    const quota = (await json("directory quotas")).find(({ path }) => path === `/${FIRST}`);
    assert.deepEqual([quota.quota_bytes, quota.quota_files], [2 ** 31, 99]);
    await go("/quotas");
    await shows(await open(page, "Set quota", { Directory: `/${FIRST}` }), "Empty keeps the present 2 GiB");
  },

  async "a form refuses what it would misread"() {
    await go("/templates");
    await refuses(await open(page, `Edit ${FIRST}`, { Replicas: "", "IOPS limit": "8" }), "Enter the replicas");
    await go("/volumes");
    await refuses(await open(page, "Create volume", { Name: "tiny", Size: "10" }), "Enter a size");
    await cancel(page);
    const dialog = await open(page, "Import image");
    await dialog
      .getByLabel("Image file")
      .setInputFiles({ name: "a.raw", mimeType: "", buffer: Buffer.from("QFI\xfb".padEnd(512, "\0"), "latin1") });
    await assert.rejects(submit(dialog), /starts as a qcow2 image/);
    await go("/tokens");
    const token = await open(page, "Create token", { Name: FIRST, "Only volumes with the tag": "acme" });
    await refuses(token, "KEY=VALUE");
    await token.getByLabel("Only volumes with the tag").fill("cairn.project=acmee");
    await refuses(token, "Choose the project");
  },

  async "a dialog that is sent again after a lost answer acts once, and its secret outlasts a second Enter"() {
    await go("/tokens");
    const loseAnswer = async (route) => {
      await route.fetch();
      await route.abort();
    };
    const dialog = await open(page, "Create token", { Name: "once" });
    await page.route(({ pathname, search }) => pathname.endsWith("/tokens") && search === "", loseAnswer, { times: 1 });
    await assert.rejects(submit(dialog), /did not answer/);
    await dialog.getByLabel("Name", { exact: true }).press("Enter");
    await shows(dialog, "Copy the token now.");
    await page.keyboard.press("Enter");
    const headers = { authorization: `Bearer ${await dialog.locator("code").textContent()}` };
    assert.equal((await fetch(`${API}/api/v1/session`, { headers })).status, 200);
    await cancel(page);
    assert.equal((await json("token list")).filter(({ name }) => name === "once").length, 1);
    await act(page, "Delete once");
    await go("/audit?object=once&action=delete");
    await shows(page, /^Deleted token “\w+” \(once\)\.$/);
  },

  async "a project's token is told what it may not do or see"() {
    await go("/tokens");
    await act(page, "Create token", { Name: FIRST, Project: { option: PVC } });
    const secret = await page.getByRole("dialog").locator("code").textContent();
    const customer = await newPage(browser, incidents);
    await go(`/volumes#token=${secret}`, customer);
    await button(customer, "Create volume").focus();
    await shows(customer.getByRole("tooltip"), "This needs the role operator.");
    for (const path of ["/alerts", "/clients"]) {
      await go(path, customer);
      await shows(customer, "Not available to you");
    }
    await customer.context().close();
  },

  async "the only admin keeps the role, and learns why a new password ends the session"() {
    const admin = await newPage(browser, incidents);
    await admin.goto(`${API}/users`);
    await admin.getByLabel("User").fill(FIRST);
    await admin.getByLabel("Password").fill(PASSWORD);
    await admin.keyboard.press("Enter");
    await refuses(await open(admin, `Edit ${FIRST}`, { Role: { option: "viewer" } }), "You are the only admin");
    await cancel(admin);
    const next = `${PASSWORD}!`;
    await act(admin, "Change password", { "Current password": PASSWORD, "New password": next, "Once more": next });
    await shows(admin, "Your password is changed. Log in with the new one.");
    await admin.context().close();
  },

  async "a list follows the cluster, or shows its age and is refreshed"() {
    await go(`/backups?target=${FIRST}`);
    await shell("cairn backup create $SECOND --target $FIRST");
    await shows(page.getByRole("table", { name: "Backups", exact: true }), SECOND);
    for (const path of ["/usage", `/s3/buckets/${FIRST}`, `/files?path=/${FIRST}`]) {
      await go(path);
      await shows(page, /^As of \d{4}-/);
    }
    // The page reads everything again when its event stream opens, so a first entry may come by itself.
    for (const name of ["new", "newer"]) {
      await shell(`cairn directory create /$FIRST/${name}`);
      await button(page, "Refresh").click();
      await link(page, name).waitFor();
    }
  },

  async "a search ignores the spaces around it, also in a snapshot's files"() {
    await go("/volumes");
    await page.getByLabel("Search by name").fill(" aaa02 ");
    await shows(page, "1 matching volume");
    assert.equal(await page.getByLabel("Search by name").inputValue(), " aaa02 ");
    await go("/directory-snapshots");
    await link(page, SECOND).click();
    await page.getByLabel("Search this directory").fill("pvc ");
    await link(page, "other").waitFor({ state: "detached" });
    await link(page, PVC).waitFor();
  },

  async "a snapshot is named in UTC, and one whose freeze fails is reported as taken"() {
    await go("/volumes/demo");
    const before = Math.floor(Date.now() / 1000) * 1000;
    const dialog = await open(page, "Take snapshot");
    const name = await dialog.getByLabel("Name").inputValue();
    const named = Date.parse(name.replace(/-(\d\d)(\d\d)(\d\d)$/, "T$1:$2:$3Z"));
    assert.ok(before <= named && named <= Date.now(), name);
    await dialog.getByLabel("Freeze the guest").check();
    await submit(dialog);
    await shows(page.getByRole("dialog", { name: `Took snapshot ${name}` }), "only crash-consistent");
  },

  async "a renamed volume keeps its page, and its exports are removed there and made again"() {
    await go("/volumes/named");
    await act(page, "Edit", { Name: "renamed" });
    await heading(page, "renamed").waitFor();
    for (const [protocol, kind] of [
      ["iSCSI", "target"],
      ["iSCSI", "target"],
      ["NVMe/TCP", "subsystem"],
    ]) {
      const dialog = await open(page, "Export to a host");
      await button(dialog, protocol).click();
      await submit(dialog);
      await cancel(page);
      await act(page, `Remove from ${kind} renamed`);
      await shows(page, "Not exported");
    }
  },

  async "a deleted folder of a bucket is restored"() {
    await shell("for key in a a b; do cairn s3 object delete $FIRST folder/$key --yes; done");
    await go(`/s3/buckets/${FIRST}?show=versions`);
    await shows(page, "3 object versions");
    await act(page, "Restore folder/");
    assert.equal((await json(`s3 object list ${FIRST} --recursive`)).length, 3);
    await shell("cairn s3 object delete $FIRST folder/a --yes && cairn s3 object undelete $FIRST folder/a");
    await assert.rejects(shell("cairn s3 object undelete $FIRST folder/a"), /no deleted object/);
    await go(`/audit?object=${FIRST}&action=restore`);
    await shows(page, `Restored deleted objects in S3 bucket “${FIRST}”`);
    await shows(page, `Restored S3 object “${FIRST}” (folder/a)`);
  },

  async "an overwritten version of an object is restored"() {
    await shell("for text in old new; do printf $text | cairn s3 object upload $FIRST letter - --overwrite; done");
    await go(`/s3/buckets/${FIRST}?show=versions&starts=letter`);
    await page.getByRole("button", { name: /^Restore letter/ }).click();
    await submit(page.getByRole("dialog"));
    assert.equal(await shell("cairn s3 object download $FIRST letter -"), "old");
  },

  async "no page hides a part of a long name, a badge or an action"() {
    const policy = {
      Statement: [{ Effect: "Allow", Principal: "*", Action: "s3:GetObject", Resource: `arn:aws:s3:::${FIRST}/*` }],
    };
    process.env.POLICY = JSON.stringify(policy);
    await shell(
      'cairn s3 bucket set-public-access $FIRST allowed && echo "$POLICY" | cairn s3 bucket set-policy $FIRST -',
    );
    await go("/s3/buckets");
    await shows(page, "Anyone can read");
    const paths = `/ /hosts /volumes /volumes/${FIRST} /volumes/${SECOND} /volumes/${PVC}-clone /trash /templates
      /attachments /arrivals /quotas /damage /space /files?path=/${FIRST} /directory-snapshots /exports/iscsi
      /exports/iscsi/${PVC} /exports/nvme /exports/nvme/${PVC} /exports/nfs /s3 /s3/buckets /s3/users /s3/feeds
      /s3/buckets/${FIRST}?show=versions /s3/buckets/${FIRST}/settings /policies /backups?target=${FIRST} /replication
      /peers /manager /clients /ha /alerts /alerts/silences /alerts/channels /alerts/rules /jobs /events /audit /usage
      /users /tokens /sso /stopped /security /projects/${PVC} /maintenance /settings`;
    for (const [index, path] of paths.split(/\s+/).entries()) {
      await go(path);
      incidents.push(...(await page.evaluate(hiddenParts)));
      const directory = process.env.CAIRN_TEST_SCREENSHOTS;
      if (directory) await page.screenshot({ path: `${directory}/${index}.png`, fullPage: true });
    }
  },
};

try {
  await go(`/volumes#token=${setting("CAIRN_API_TOKEN")}`);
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
