// Backup policies: schedules and retention.

import { useQuery } from "@tanstack/react-query";
import { type Schemas, api, call, everything, live, withNulls } from "../../api/client";
import { started } from "../../api/jobs";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { parseCount, plural } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { actionsColumn, policyColumns, usePolicyForm } from "../protection/policyParts";
import { POLLED, exactInterval, parseInterval } from "../protection/shared";
import { useSources } from "./sources";

type Policy = Schemas["BackupPolicy"];
type Row = Schemas["BackupPolicyInfo"];

const VERIFY_EVERY_SECONDS_DEFAULT = 30 * 86_400;

function describeOthers({ policy }: Row): string {
  const { all, all_volumes, directories = [], buckets = [], all_buckets } = policy;
  const named = [...directories.map((path) => `directory ${path}`), ...buckets.map((name) => `bucket ${name}`)];
  const kinds = all ? ["all volumes, files and buckets"] : [all_volumes && "all volumes", all_buckets && "all buckets"];
  return [...kinds, ...named].filter(Boolean).join(", ");
}

function columnsOf(targets: string[]): Columns<Row> {
  return [
    { title: "Name", width: 120, cell: ({ policy }) => policy.name },
    { title: "Target", width: 100, cell: ({ policy }) => policy.target },
    ...policyColumns<Row>(describeOthers),
    actionsColumn<Row>("admin", ({ policy }) => ({
      Run: <Run name={policy.name} />,
      Edit: <Edit targets={targets} policy={policy} />,
      Delete: <Delete policy={policy} />,
    })),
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

const seenPolicy = (policy: Policy) => seenAt("/backup-policies", { policy }, "policy");

function describeImpact(impact: Row["impact"]): string | undefined {
  if (impact?.error) return `It may delete backups, which could not be counted: ${impact.error}.`;
  return impact?.expired ? `It deletes ${plural(impact.expired, "existing backup")} after its next run.` : undefined;
}

function Edit({ targets, policy }: { targets: string[]; policy?: Policy }) {
  const form = usePolicyForm(policy, {
    things: "Backups",
    keep: { daily: 7, weekly: 4, monthly: 12 },
    others: ["all", "All volumes, files and buckets", policy?.all],
  });
  const [sources, allBuckets] = [useSources(policy), useField(policy?.all_buckets ?? false)];
  const allVolumes = useField(policy?.all_volumes ?? false);
  // All of everything includes all of each kind.
  const hasVolumes = allVolumes.value && !form.hasOthers;
  const hasBuckets = allBuckets.value && !form.hasOthers;
  const target = useField(policy?.target ?? targets[0] ?? "");
  const full = useField(policy?.full_every ? String(policy.full_every) : "");
  const verifyBefore = policy?.verify_every_seconds ?? VERIFY_EVERY_SECONDS_DEFAULT;
  const verify = useField(verifyBefore ? exactInterval(verifyBefore) : "");
  const verifySeconds = verify.value === "" ? 0 : parseInterval(verify.value);
  const isVerifyChanged = verifySeconds !== verifyBefore;
  const body: Policy = {
    ...form.body,
    target: target.value,
    all: form.hasOthers,
    ...sources.body,
    all_volumes: hasVolumes || undefined,
    all_buckets: hasBuckets || undefined,
    full_every: parseCount(full.value) || undefined,
    verify_every_seconds: isVerifyChanged ? verifySeconds : policy?.verify_every_seconds,
  };
  const fullError = full.value !== "" && !body.full_every && "Enter a number such as 30.";
  const verifyError = verifySeconds === undefined && "Enter a time such as 7d.";
  const options = {
    target: target.value,
    ...form.options,
    ...sources.options,
    "all-volumes": hasVolumes,
    "all-volumes=false": !form.hasOthers && !hasVolumes && policy?.all_volumes,
    "all-buckets": hasBuckets,
    "all-buckets=false": !form.hasOthers && !hasBuckets && policy?.all_buckets,
    "full-every": full.value || (policy?.full_every ? "0" : ""),
    "verify-every": isVerifyChanged && (verify.value || "0"),
  };
  return (
    <ActionDialog
      title={policy ? `Edit backup policy ${policy.name}` : "Create a backup policy"}
      submit={policy ? "Save" : "Create"}
      blocked={form.problem || fullError || verifyError}
      command={cairn(policy ? "backup policy set" : "backup policy create", [body.name || "NAME"], options)}
      seen={policy && seenPolicy(policy)}
      edits={policy && body}
      run={async (headers, query) => {
        const params = { path: { name: body.name }, query };
        const { impact } = await (policy
          ? call(api.PUT("/backup-policies/{name}", { params, body, headers, bodySerializer: withNulls }))
          : call(api.POST("/backup-policies", { params: { query }, body })));
        return `Saved backup policy ${body.name}. ${describeImpact(impact) ?? ""}`.trim();
      }}
    >
      {form.fields}
      {!form.hasOthers && <Checkbox label="All volumes" {...allVolumes} />}
      {sources.fields}
      {!form.hasOthers && <Checkbox label="All buckets" {...allBuckets} />}
      <SelectField label="Target" options={targets} {...target} />
      <Fields>
        <TextField label="Every Nth backup is full" placeholder="Only the first" error={fullError} {...full} />
        <TextField label="Verify a backup every" placeholder="Never" error={verifyError} {...verify} />
      </Fields>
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
        return started(jobs, "backup");
      }}
    >
      <p>Each of its volumes, directories and buckets is backed up now, and expired backups are then deleted.</p>
    </ActionDialog>
  );
}

function Delete({ policy }: { policy: Policy }) {
  const { name } = policy;
  return (
    <ActionDialog
      title={`Delete backup policy ${name}`}
      submit="Delete"
      loses="Its volumes, directories and buckets get no more backups from it. The existing ones stay."
      command={cairn("backup policy delete", [name])}
      seen={seenPolicy(policy)}
      run={async (headers) => {
        await call(api.DELETE("/backup-policies/{name}", { params: { path: { name } }, headers }));
        return `Deleted backup policy ${name}.`;
      }}
    />
  );
}
