// Steps of browser.js that compare the console with the server: the audit log, invitations and the health.

import assert from "node:assert/strict";
import { link, loaded, setting, shell, violations } from "./harness.js";

const API = setting("CAIRN_API");

const json = async (command) => JSON.parse(await shell(`cairn -o json ${command}`));

/** They need an administrator's page, and a cluster in which one chunk server is down. */
export function truthSteps(page, incidents) {
  const entries = page.getByRole("table", { name: "Entries" });

  async function texts(search) {
    const lines = (await shell(`cairn -o json event list ${search}`)).split("\n").filter(Boolean);
    return lines.map((line) => JSON.parse(line).text.replace(/^.*?: /, ""));
  }

  async function go(path) {
    await page.goto(API + path);
    await loaded(page);
  }

  return {
    async "the overview has the server's health, its volumes at risk and its next step"() {
      const { health, health_details: details } = await json("stat");
      assert.deepEqual([health, details.state], ["degraded", "degraded"]);
      // The metrics are those of the last sample.
      const isDegraded = async () =>
        /^cairn_cluster_health\{state="degraded"\} 1(\.0)?$/m.test(
          await (await page.request.get(`${API}/metrics`)).text(),
        );
      while (!(await isDegraded())) await page.waitForTimeout(100);
      const metrics = await (await page.request.get(`${API}/metrics`)).text();
      const labels = `cause="server_down",reason="${details.reason}",next_step="${details.next_step.command}"`;
      assert.ok(metrics.includes(`cairn_cluster_health_cause{${labels}} 1`), labels);
      for (const { name } of details.volumes_at_risk.filter(({ name }) => /^[\w-]+$/.test(name)))
        assert.ok(metrics.includes(`cairn_volume_at_risk{volume="${name}",`), name);
      await go("/");
      const region = page.getByRole("region", { name: "Health" });
      await region.getByText(`${details.reason}.`, { exact: true }).waitFor();
      for (const { name } of details.volumes_at_risk) await link(region, name).waitFor();
      await link(region, details.next_step.text).click();
      await page.waitForURL(`${API}/disks/${details.next_step.server}`);
    },

    async "blocked writes are red, and name their volume"() {
      const blocked = {
        state: "blocked",
        reason: "Writes are waiting on 2 chunks",
        next_step: { text: "Wait for the repair", command: "cairn stat", server: null },
        volumes_at_risk: [{ name: "db/1", health: "blocked" }],
        volumes_at_risk_count: 3,
        volumes_unexamined_count: 0,
      };
      await page.route("**/api/v1/cluster/health", (route) => route.fulfill({ json: blocked }));
      await go("/");
      const region = page.getByRole("region", { name: "Health" });
      await region.getByRole("status").locator(".bad").getByText("Blocked", { exact: true }).waitFor();
      assert.equal(await link(region, "db/1").getAttribute("href"), "/volumes/db%2F1");
      await link(region, "2 more").waitFor();
      incidents.push(...(await violations(page)));
      await page.unroute("**/api/v1/cluster/health");
    },

    async "the audit log finds who deleted a volume, and the URL holds the search and the entry"() {
      await shell("cairn volume create sought 1M && cairn volume create sought-2 1M");
      await shell("cairn volume delete sought --yes && cairn volume delete sought-2 --yes");
      assert.deepEqual(await texts("--object sought --action delete"), ["cairn volume delete sought --yes"]);
      assert.deepEqual(await texts("--object sought --user nobody-at-all"), []);
      await go("/audit");
      await page.getByLabel("Object, such as a volume").fill("sought ");
      await page.waitForURL(/object=sought/);
      await page.getByRole("combobox", { name: "Action" }).selectOption("delete");
      await page.waitForURL(/action=delete/);
      await page.reload();
      await entries.getByText("Deleted volume “sought”.").waitFor();
      assert.equal(await entries.getByRole("link").count(), 1);
      incidents.push(...(await violations(page)));
      await entries.getByRole("link").click();
      await page.waitForURL(/\/audit\?entry=\d+$/);
      await page.reload();
      await entries.getByText("Deleted volume “sought”.").waitFor();
      assert.equal(await entries.getByRole("link").count(), 1);
      await go("/audit?object=sought");
      await page.getByLabel("Until").fill("2001-01-01T00:00");
      await page.getByText("No event matches").waitFor();
    },

    async "an open invitation is listed and cancelled"() {
      const before = (await json("node list")).open_invitations.map(({ key }) => key);
      await shell("cairn node invite");
      const { key } = (await json("node list")).open_invitations.find((open) => !before.includes(open.key));
      await go("/security");
      const cancel = page.getByRole("button", { name: `Cancel invitation ${key.slice(0, 16)}` });
      await cancel.click();
      await page.getByRole("button", { name: "Cancel the invitation" }).click();
      await cancel.waitFor({ state: "detached" });
      assert.equal((await json("node list")).invitations, before.length);
    },
  };
}
