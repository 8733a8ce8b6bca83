// Snapshot policies: schedules and retention.

import { useQuery } from "@tanstack/react-query";
import { type Schemas, api, call, everything, live, withNulls } from "../../api/client";
import { route, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { errorText, listText, parseList, plural } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None } from "../../ui/display";
import { SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { actionsColumn, policyColumns, useKeep, usePolicyForm } from "./policyParts";
import { POLLED, ProtectionTabs, usePeers } from "./shared";

type Policy = Schemas["Policy"];
type Row = Schemas["PolicyInfo"];

const NEW_KEEP = { hourly: 24, daily: 7 };

const seenPolicy = (policy: Policy) => seenAt(route`/policies/${policy.name}`, { policy }, "policy");

function placeOf({ copy }: Pick<Policy, "copy">): string {
  return copy ? (copy.peer ?? `tier ${copy.tier}`) : "";
}

const COLUMNS: Columns<Row> = [
  { title: "Name", width: 120, cell: ({ policy }) => policy.name },
  ...policyColumns<Row>(({ policy: { default: hasOthers, directories = [] } }) =>
    [...(hasOthers ? ["all volumes"] : []), ...directories.map((path) => `directory ${path}`)].join(", "),
  ),
  { title: "Copy", width: 90, cell: ({ policy }) => placeOf(policy) || <None /> },
  actionsColumn<Row>("operator", ({ policy }) => ({
    Run: <RunPolicy name={policy.name} />,
    Edit: <EditPolicy policy={policy} />,
    Delete: <DeletePolicy policy={policy} />,
  })),
];

export function Policies() {
  const query = useQuery(live(["policies"], [], () => everything((page) => api.GET("/policies", page)), POLLED));
  const create = (
    <Action needs="operator" primary dialog={<EditPolicy />}>
      Create policy
    </Action>
  );
  const empty = <Empty title="No policies">A policy takes snapshots on a schedule and deletes the old ones.</Empty>;
  return (
    <Page title="Data protection" actions={create}>
      <ProtectionTabs />
      <Panel>
        <Loaded query={query}>
          {(rows) => (
            <Table label="Policies" columns={COLUMNS} rows={rows} rowKey={({ policy }) => policy.name} empty={empty} />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

function EditPolicy({ policy }: { policy?: Policy }) {
  const form = usePolicyForm(policy, {
    things: "Snapshots",
    keep: NEW_KEEP,
    others: ["default", "All volumes", policy?.default],
  });
  const paths = useField(listText(policy?.directories));
  const directories = parseList(paths.value);
  const place = useField(policy ? placeOf(policy) : "");
  const copyKeep = useKeep(policy?.copy?.keep ?? policy?.keep ?? NEW_KEEP, "Copies to keep");
  const places = [...[0, 1, 2, 3].map((tier) => `tier ${tier}`), ...(usePeers().data ?? []).map((peer) => peer.name)];

  const tier = place.value.startsWith("tier ") ? Number(place.value.slice(5)) : undefined;
  const peer = place.value && tier === undefined ? place.value : undefined;
  const body: Policy = {
    ...form.body,
    default: form.hasOthers,
    directories: directories.length > 0 ? directories : undefined,
    copy: place.value ? { tier, peer, keep: copyKeep.value } : null,
  };
  const options = {
    ...form.options,
    directory: directories.length > 0 || !policy?.directories?.length ? directories : [""],
    "copy-to": peer,
    "copy-to-tier": tier,
    "copy-keep": place.value && copyKeep.option,
    "no-copy": !place.value && Boolean(policy?.copy),
  };
  const copyProblem = directories.length > 0 ? "Snapshots of directories cannot be copied." : copyKeep.problem;
  return (
    <ActionDialog
      title={policy ? `Edit policy ${policy.name}` : "Create a policy"}
      submit={policy ? "Save" : "Create"}
      blocked={form.problem || (place.value && copyProblem)}
      command={cairn(policy ? "policy set" : "policy create", [body.name || "NAME"], options)}
      seen={policy && seenPolicy(policy)}
      edits={policy && body}
      run={async (headers, query) => {
        const params = { path: { name: body.name }, query };
        const { expired } = policy
          ? await call(api.PUT("/policies/{name}", { params, body, headers, bodySerializer: withNulls }))
          : await call(api.POST("/policies", { params: { query }, body }));
        return `Saved policy ${body.name}.${expired ? ` It deletes ${plural(expired, "snapshot")}.` : ""}`;
      }}
    >
      {form.fields}
      <TextField
        label="Directories"
        placeholder="/home, /projects"
        hint="Put a path that has a comma in double quotes."
        {...paths}
      />
      <SelectField label="Copy to" options={[["", "Nowhere"], ...places]} {...place} />
      {place.value && copyKeep.fields}
    </ActionDialog>
  );
}

function RunPolicy({ name }: { name: string }) {
  return (
    <ActionDialog
      title={`Run policy ${name}`}
      submit="Run"
      command={cairn("policy run", [name])}
      run={async () => {
        const { created, errors } = await call(api.POST("/policies/{name}/run", { params: { path: { name } } }));
        if (errors.length > 0) throw new Error(errors.map(errorText).join(" "));
        if (created.length === 0) throw new Error("No snapshot was taken. The policy selects no volume or directory.");
        return `Took ${plural(created.length, "snapshot")}.`;
      }}
    >
      <p>Each of its volumes and directories gets a snapshot now, and expired snapshots are deleted.</p>
    </ActionDialog>
  );
}

function DeletePolicy({ policy }: { policy: Policy }) {
  const { name } = policy;
  return (
    <ActionDialog
      title={`Delete policy ${name}`}
      submit="Delete"
      loses="Its volumes and directories get no more snapshots from it. The existing ones stay."
      command={cairn("policy delete", [name])}
      seen={seenPolicy(policy)}
      run={async (headers) => {
        await call(api.DELETE("/policies/{name}", { params: { path: { name } }, headers }));
        return `Deleted policy ${name}.`;
      }}
    />
  );
}
