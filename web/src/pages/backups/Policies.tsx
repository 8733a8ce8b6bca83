// Backup policies: schedules and retention.

import { useQuery } from "@tanstack/react-query";
import { type Schemas, api, call, everything, live } from "../../api/client";
import { cairn } from "../../lib/command";
import { parseList, plural } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Status } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { KEEP_HINT, describeKeep, parseKeep } from "../protection/Policies";
import { POLLED, WhenNs, exactInterval, parseInterval } from "../protection/shared";

type Policy = Schemas["BackupPolicy"];

function describeChoice({ tags = [], templates = [], all }: Policy): string {
  return all
    ? "All volumes"
    : [...tags.map((it) => `tag ${it}`), ...templates.map((it) => `template ${it}`)].join(", ");
}

function columnsOf(targets: string[]): Columns<Schemas["BackupPolicyInfo"]> {
  return [
    { title: "Name", width: 130, cell: ({ policy }) => policy.name },
    { title: "Target", width: 120, cell: ({ policy }) => policy.target },
    { title: "Keeps", kind: "wrap", cell: ({ policy }) => describeKeep(policy.keep) },
    { title: "Applies to", kind: "wrap", cell: ({ policy }) => describeChoice(policy) },
    { title: "Volumes", width: 90, kind: "number", cell: ({ status }) => status.volumes },
    {
      title: "Last run",
      kind: "wrap",
      cell: ({ status }) => (status.error ? <Status tone="bad">{status.error}</Status> : <WhenNs ns={status.run_ns} />),
    },
    {
      title: "Actions",
      kind: "actions",
      width: 190,
      cell: ({ policy }) => (
        <>
          <Action needs="admin" label={`Run ${policy.name}`} dialog={<Run name={policy.name} />}>
            Run
          </Action>
          <Action needs="admin" label={`Edit ${policy.name}`} dialog={<Edit targets={targets} policy={policy} />}>
            Edit
          </Action>
          <Action needs="admin" danger label={`Delete ${policy.name}`} dialog={<Delete name={policy.name} />}>
            Delete
          </Action>
        </>
      ),
    },
  ];
}

export function BackupPolicies({ targets }: { targets: string[] }) {
  const read = () => everything((page) => api.GET("/backup-policies", page));
  const query = useQuery(live(["backup-policies"], [], read, POLLED));
  const create = (
    <Action needs="admin" dialog={<Edit targets={targets} />}>
      Create policy
    </Action>
  );
  const empty = <Empty title="No policies">A policy makes backups on a schedule and deletes the old ones.</Empty>;
  return (
    <Panel title="Policies" aside={create}>
      <Loaded query={query}>
        {(rows) => (
          <Table
            label="Backup policies"
            columns={columnsOf(targets)}
            rows={rows}
            rowKey={({ policy }) => policy.name}
            empty={empty}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function Edit({ targets, policy }: { targets: string[]; policy?: Policy }) {
  const name = useField(policy?.name ?? "");
  const target = useField(policy?.target ?? targets[0] ?? "");
  const keep = useField(policy ? describeKeep(policy.keep) : "daily=7,weekly=4,monthly=12");
  const every = useField(policy?.every_seconds ? exactInterval(policy.every_seconds) : "");
  const tags = useField(policy?.tags?.join(", ") ?? "");
  const templates = useField(policy?.templates?.join(", ") ?? "");
  const all = useField(policy?.all ?? false);

  const [kept, seconds] = [parseKeep(keep.value), parseInterval(every.value)];
  const body: Policy = {
    name: name.value,
    target: target.value,
    every_seconds: seconds,
    keep: kept ?? {},
    tags: parseList(tags.value),
    templates: parseList(templates.value),
    all: all.value,
  };
  const listOption = (now: string[] = [], before: string[] = []) => (now.length || !before.length ? now : [""]);
  const options = {
    target: target.value,
    keep: keep.value,
    every: every.value || (policy?.every_seconds ? "0" : ""),
    tag: listOption(body.tags, policy?.tags),
    template: listOption(body.templates, policy?.templates),
    all: all.value,
    "all=false": !all.value && policy?.all,
  };
  const isMalformed = !kept || (every.value !== "" && !seconds);
  return (
    <ActionDialog
      title={policy ? `Edit backup policy ${policy.name}` : "Create a backup policy"}
      submit={policy ? "Save" : "Create"}
      blocked={name.value === "" ? "Enter a name." : isMalformed && "Correct the interval, and give each count once."}
      command={cairn(policy ? "backup policy set" : "backup policy create", [name.value || "NAME"], options)}
      run={async () => {
        await (policy
          ? call(api.PUT("/backup-policies/{name}", { params: { path: { name: policy.name } }, body }))
          : call(api.POST("/backup-policies", { body })));
        return `Saved backup policy ${name.value}.`;
      }}
    >
      {policy ? (
        <p>Backups that it no longer keeps are deleted after the next one.</p>
      ) : (
        <TextField label="Name" {...name} />
      )}
      <SelectField label="Target" options={targets} {...target} />
      <Fields>
        <TextField label="Keep" hint={KEEP_HINT} {...keep} />
        <TextField label="Interval" hint="Such as 6h. The default is the shortest period that is kept." {...every} />
      </Fields>
      <Fields>
        <TextField label="Volumes with these tags" placeholder="class=gold" {...tags} />
        <TextField label="Volumes of these templates" {...templates} />
      </Fields>
      <Checkbox label="All volumes" {...all} />
    </ActionDialog>
  );
}

function Run({ name }: { name: string }) {
  return (
    <ActionDialog
      title={`Run backup policy ${name}`}
      submit="Run"
      command={cairn("backup policy run", [name])}
      run={async () => {
        const { jobs } = await call(api.POST("/backup-policies/{name}/run", { params: { path: { name } } }));
        return `Started ${plural(jobs.length, "backup")}.`;
      }}
    >
      <p>Each of its volumes is backed up now, and expired backups are then deleted.</p>
    </ActionDialog>
  );
}

function Delete({ name }: { name: string }) {
  return (
    <ActionDialog
      title={`Delete backup policy ${name}`}
      submit="Delete"
      loses="Its volumes get no more backups from it. The existing ones stay."
      command={cairn("backup policy delete", [name])}
      run={async () => {
        await call(api.DELETE("/backup-policies/{name}", { params: { path: { name } } }));
        return `Deleted backup policy ${name}.`;
      }}
    />
  );
}
