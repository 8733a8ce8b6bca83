// Every form that edits something: saved as it opened it changes nothing, and an edit keeps the other values.
// tests/tests/it/s3/management.rs sets the cluster up. sso.js has the form of single sign-on.

import assert from "node:assert/strict";
import { button, cancel, launch, newPage, open, setting, shell, submit } from "./harness.js";

const API = setting("CAIRN_API");
const ODD = `Acme, "Inc" it's é`;
const BUCKET = "/s3/buckets/odd";
const RULE = { id: "odd", prefix: ` ${ODD} `, tags: [{ key: "customer", value: ODD }], expire_days: 30 };

// The shell gets these values as variables, which need no quoting.
Object.assign(process.env, { ODD, RULES: JSON.stringify([RULE]) });
await shell(`set -e
  cairn volume create odd 1M --tag "customer=$ODD"
  cairn template create odd iops-limit=1234 bandwidth-limit=1234567 fast-tier=1 bandwidth-per-gib=1234567
  cairn project create odd --quota 123456789 --template odd
  cairn backup target create odd "$CAIRN_QUICKSTART_DIR/$ODD"
  cairn directory create -p "/$ODD" --quota-bytes 123456789
  cairn backup policy create odd --keep daily=7 --tag "customer=$ODD" --directory "/$ODD" --bucket odd --all-buckets
  cairn policy create odd --keep daily=7 --tag "customer=$ODD" --directory "/$ODD"
  cairn nfs export create "/$ODD" --network 127.0.0.0/8
  cairn iscsi create -n odd --allow 127.0.0.1
  cairn nvme create odd --host nqn.2014-08.org.example:odd
  cairn alert channel create odd mail --server 127.0.0.1 --port 1 --from a@example.com --to b@example.com
  cairn alert channel set odd --enabled false
  echo "$ODD" | cairn user create odd --role viewer --password-file /dev/stdin
  cairn s3 user create odd
  cairn s3 bucket create odd --owner odd --versioned --max-size 123456789
  printf %s "$RULES" | cairn s3 bucket set-lifecycle odd -
  echo x | cairn s3 object upload odd key -
  cairn s3 object set odd key --tag "customer=$ODD"
  cairn s3 bucket set-website odd --error "$ODD"
  cairn s3 bucket set-encryption odd AES256
  cairn s3 bucket set-object-lock odd --mode governance --days 1 --yes`);

/** The page, the buttons that lead to a form, and for a form that sends all its values an edit and their place. */
const FORMS = [
  ["/volumes/odd", ["Edit"]],
  ["/volumes/odd", ["Limits"]],
  ["/volumes/odd", ["Resize"]],
  ["/templates", ["Edit odd"]],
  ["/quotas", [`Edit the quota of /${ODD}`], { "File limit": "9" }, "/quotas"],
  ["/files", ["Edit attributes"]],
  ["/policies", ["Edit odd"], { Weekly: "2" }, "/policies/odd"],
  ["/backups", ["Edit odd"], { Weekly: "2" }, "/backup-policies"],
  ["/backups", ["Edit target odd"], { "Bandwidth limit": "100M" }, "/backup-targets"],
  ["/exports/nfs", [`Edit the export of /${ODD}`], { Networks: "127.0.0.0/8, ::1/128" }, "/nfs/exports"],
  ["/exports/iscsi/odd", ["Access"]],
  ["/exports/nvme/odd", ["Access"]],
  ["/alerts/channels", ["Edit odd"]],
  ["/security", ["Edit project odd"]],
  ["/users", ["Edit odd"]],
  ["/settings", ["Change mds.wd.offline_tout"]],
  ["/s3", ["Set redundancy"]],
  ["/s3/users", ["Quota of odd"]],
  ["/s3/users", ["Limits of odd"]],
  ["/s3/buckets", ["Quota of odd"]],
  ["/s3/buckets", ["Owner of odd"]],
  [`${BUCKET}/settings`, ["Edit odd"], { "Days until objects expire": "31" }, `${BUCKET}/settings`],
  [`${BUCKET}/settings`, ["Edit policy"]],
  [`${BUCKET}/settings`, ["Edit website"], { "Index document": "home.html" }, `${BUCKET}/settings`],
  [`${BUCKET}/settings`, ["Edit encryption"]],
  [`${BUCKET}/settings`, ["Edit retention"]],
  [BUCKET, ["Details of key", "Edit tags"]],
];

const incidents = [];
const browser = await launch();
const page = await newPage(browser, incidents);
let changes = [];
page.on("request", (request) => request.method() !== "GET" && changes.push(request.url()));

/** The texts in an answer that contain the odd value. */
async function oddValues(path) {
  const found = [];
  JSON.parse(await (await page.request.get(`${API}/api/v1${path}`)).text(), (_, value) => {
    if (typeof value === "string" && value.includes(ODD)) found.push(value);
    return value;
  });
  return found;
}

try {
  await page.goto(`${API}/volumes#token=${setting("CAIRN_API_TOKEN")}`);
  await button(page, "Create volume").waitFor();
  for (const [path, buttons, edit, stored] of FORMS) {
    const name = `${path}: ${buttons.join(", ")}`;
    await page.goto(API + path);
    changes = [];
    for (const action of buttons) await open(page, action);
    const save = page.locator("dialog footer .primary");
    assert.equal(await save.getAttribute("aria-disabled"), "true", name);
    await save.evaluate((it) => it.click());
    await cancel(page);
    assert.deepEqual(changes, [], name);
    if (!edit) continue;

    const before = await oddValues(stored);
    assert.notDeepEqual(before, [], name);
    await submit(await open(page, buttons[0], edit));
    assert.deepEqual(await oddValues(stored), before, name);
  }
  const [{ policy }] = JSON.parse(await shell("cairn -o json backup policy list"));
  assert.deepEqual([policy.keep.weekly, policy.buckets, policy.all_buckets], [2, ["odd"], true]);
  assert.deepEqual(incidents, []);
} catch (error) {
  console.error(`${page.url()} shows:\n${await page.locator("body").innerText()}`);
  throw error;
} finally {
  await browser.close();
}
