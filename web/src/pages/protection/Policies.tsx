// Snapshot policies: schedules and retention.

import { useQuery } from "@tanstack/react-query";
import { type Schemas, api, call, everything, live } from "../../api/client";
import { cairn } from "../../lib/command";
import { parseList, plural } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None, Status } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { POLLED, ProtectionTabs, WhenNs, exactInterval, parseInterval, usePeers } from "./shared";

type Policy = Schemas["Policy"];
type Retention = Schemas["Retention"];

const COUNTS = ["last", "hourly", "daily", "weekly", "monthly"] as const;
export const KEEP_HINT = "Counts for last, hourly, daily, weekly and monthly, such as hourly=24,daily=7.";

export function describeKeep(keep: Retention): string {
  return COUNTS.flatMap((name) => (keep[name] ? [`${name}=${keep[name]}`] : [])).join(",");
}

export function parseKeep(text: string): Retention | undefined {
  const keep: Retention = {};
  for (const word of text.split(",")) {
    const [, name, count] = /^\s*(\w+)=(\d+)\s*$/.exec(word) ?? [];
    const known = COUNTS.find((other) => other === name);
    if (!known || known in keep) return undefined;
    keep[known] = Number(count);
  }
  return keep;
}

function placeOf({ copy }: Pick<Policy, "copy">): string {
  return copy ? (copy.peer ?? `tier ${copy.tier}`) : "";
}

function describeChoice({ tags = [], templates = [], default: isDefault }: Policy): string {
  const named = [...tags.map((tag) => `tag ${tag}`), ...templates.map((name) => `template ${name}`)];
  return [...named, ...(isDefault ? ["all other volumes"] : [])].join(", ");
}

const COLUMNS: Columns<Schemas["PolicyInfo"]> = [
  { title: "Name", width: 130, cell: ({ policy }) => policy.name },
  { title: "Keeps", kind: "wrap", cell: ({ policy }) => describeKeep(policy.keep) },
  { title: "Applies to", kind: "wrap", cell: ({ policy }) => describeChoice(policy) || <None /> },
  { title: "Copy", width: 120, cell: ({ policy }) => placeOf(policy) || <None /> },
  { title: "Volumes", width: 90, kind: "number", cell: ({ status }) => status?.volumes ?? <None /> },
  {
    title: "Last run",
    kind: "wrap",
    cell: ({ status }) => (status?.error ? <Status tone="bad">{status.error}</Status> : <WhenNs ns={status?.run_ns} />),
  },
  {
    title: "Actions",
    kind: "actions",
    width: 190,
    cell: ({ policy }) => (
      <>
        <Action needs="operator" label={`Run ${policy.name}`} dialog={<RunPolicy name={policy.name} />}>
          Run
        </Action>
        <Action needs="operator" label={`Edit ${policy.name}`} dialog={<EditPolicy policy={policy} />}>
          Edit
        </Action>
        <Action needs="operator" danger label={`Delete ${policy.name}`} dialog={<DeletePolicy name={policy.name} />}>
          Delete
        </Action>
      </>
    ),
  },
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
  const name = useField(policy?.name ?? "");
  const keep = useField(policy ? describeKeep(policy.keep) : "hourly=24,daily=7");
  const every = useField(policy?.every_seconds ? exactInterval(policy.every_seconds) : "");
  const tags = useField(policy?.tags?.join(", ") ?? "");
  const templates = useField(policy?.templates?.join(", ") ?? "");
  const isDefault = useField(policy?.default ?? false);
  const place = useField(policy ? placeOf(policy) : "");
  const copyKeep = useField(policy?.copy ? describeKeep(policy.copy.keep) : "");
  const places = [...[0, 1, 2, 3].map((tier) => `tier ${tier}`), ...(usePeers().data ?? []).map((peer) => peer.name)];

  const [kept, copiesKept] = [parseKeep(keep.value), parseKeep(copyKeep.value || keep.value)];
  const seconds = parseInterval(every.value);
  const tier = place.value.startsWith("tier ") ? Number(place.value.slice(5)) : undefined;
  const peer = place.value && tier === undefined ? place.value : undefined;
  const body: Policy = {
    name: name.value,
    every_seconds: seconds,
    keep: kept ?? {},
    tags: parseList(tags.value),
    templates: parseList(templates.value),
    default: isDefault.value,
    copy: place.value ? { tier, peer, keep: copiesKept ?? {} } : null,
  };
  const listOption = (now: string[] = [], before: string[] = []) => (now.length || !before.length ? now : [""]);
  const options = {
    keep: keep.value,
    every: every.value || (policy?.every_seconds ? "0" : ""),
    tag: listOption(body.tags, policy?.tags),
    template: listOption(body.templates, policy?.templates),
    default: isDefault.value,
    "default=false": !isDefault.value && policy?.default,
    "copy-to": peer,
    "copy-to-tier": tier,
    "copy-keep": place.value && copyKeep.value,
    "no-copy": !place.value && Boolean(policy?.copy),
  };
  const isMalformed = !kept || !copiesKept || (every.value !== "" && !seconds);
  return (
    <ActionDialog
      title={policy ? `Edit policy ${policy.name}` : "Create a policy"}
      submit={policy ? "Save" : "Create"}
      blocked={name.value === "" ? "Enter a name." : isMalformed && "Correct the interval, and give each count once."}
      command={cairn(policy ? "policy set" : "policy create", [name.value || "NAME"], options)}
      run={async () => {
        const { expired } = policy
          ? await call(api.PUT("/policies/{name}", { params: { path: { name: policy.name } }, body }))
          : await call(api.POST("/policies", { body }));
        return `Saved policy ${name.value}.${expired ? ` It deletes ${plural(expired, "snapshot")}.` : ""}`;
      }}
    >
      {policy ? <p>Snapshots that it no longer keeps are deleted at once.</p> : <TextField label="Name" {...name} />}
      <Fields>
        <TextField label="Keep" hint={KEEP_HINT} {...keep} />
        <TextField label="Interval" hint="Such as 15m. The default is the shortest period that is kept." {...every} />
      </Fields>
      <Fields>
        <TextField label="Volumes with these tags" placeholder="class=gold" {...tags} />
        <TextField label="Volumes of these templates" {...templates} />
      </Fields>
      <Checkbox label="All volumes that no other policy selects" {...isDefault} />
      <Fields>
        <SelectField label="Copy to" options={[["", "Nowhere"], ...places]} {...place} />
        {place.value && <TextField label="Keep there" placeholder={keep.value} {...copyKeep} />}
      </Fields>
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
        if (errors.length > 0) throw new Error(errors.join(" "));
        return `Took ${plural(created.length, "snapshot")}.`;
      }}
    >
      <p>Each of its volumes gets a snapshot now, and expired snapshots are deleted.</p>
    </ActionDialog>
  );
}

function DeletePolicy({ name }: { name: string }) {
  return (
    <ActionDialog
      title={`Delete policy ${name}`}
      submit="Delete"
      loses="Its volumes get no more snapshots from it. The existing ones stay."
      command={cairn("policy delete", [name])}
      run={async () => {
        await call(api.DELETE("/policies/{name}", { params: { path: { name } } }));
        return `Deleted policy ${name}.`;
      }}
    />
  );
}
