// The buckets and directories that hold backups.

import { type UseQueryResult, useQuery } from "@tanstack/react-query";
import { type Schemas, api, call, everything, live, withNulls } from "../../api/client";
import { useKeys } from "../../api/queries";
import type { Seen } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bandwidth, exactSize, parseRate, sentence } from "../../lib/format";
import { Action, ActionDialog, Dialog, openDialog } from "../../ui/dialogs";
import { None, Notice } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { POLLED } from "../protection/shared";

type Target = Schemas["BackupTarget"];

export const useTargets = () =>
  useQuery(live(["backup-targets"], [], () => everything((page) => api.GET("/backup-targets", page)), POLLED));

const COLUMNS: Columns<Target> = [
  { title: "Name", width: 130, cell: ({ name }) => name },
  { title: "Place", kind: "wrap", cell: ({ url, endpoint }) => (endpoint ? `${url} at ${endpoint}` : url) },
  { title: "Key", width: 120, cell: ({ encryption_key }) => encryption_key ?? <None /> },
  {
    title: "Limit",
    width: 110,
    kind: "number",
    cell: ({ bandwidth_limit }) => (bandwidth_limit ? bandwidth(bandwidth_limit) : <None />),
  },
  { title: "Metadata", width: 100, cell: ({ metadata }) => (metadata ? "Hourly" : <None />) },
  {
    title: "Actions",
    kind: "actions",
    width: 220,
    cell: (target) => (
      <>
        <Action needs="operator" label={`Check target ${target.name}`} dialog={<CheckTarget name={target.name} />}>
          Check
        </Action>
        <Action needs="admin" label={`Edit target ${target.name}`} dialog={<EditTarget target={target} />}>
          Edit
        </Action>
        <Action needs="admin" danger label={`Remove ${target.name}`} dialog={<RemoveTarget target={target} />}>
          Remove
        </Action>
      </>
    ),
  },
];

export function Targets({ query }: { query: UseQueryResult<Target[]> }) {
  const empty = <Empty title="No targets">A target is a bucket of any S3 service, or a directory.</Empty>;
  return (
    <Panel title="Targets">
      <Loaded query={query}>
        {(rows) => <Table label="Targets" columns={COLUMNS} rows={rows} rowKey={({ name }) => name} empty={empty} />}
      </Loaded>
    </Panel>
  );
}

const seenTarget = (target: Target): Seen => ({ path: "/backup-targets", values: target });

export function EditTarget({ target }: { target?: Target }) {
  const name = useField(target?.name ?? "");
  const url = useField(target?.url ?? "");
  const endpoint = useField(target?.endpoint ?? "");
  const region = useField(target?.region ?? "");
  const accessKey = useField(target?.access_key ?? "");
  const secretKey = useField("");
  const token = useField("");
  const proxy = useField(target?.proxy ?? "");
  const key = useField(target?.encryption_key ?? "");
  const limit = useField(target?.bandwidth_limit ? exactSize(target.bandwidth_limit) : "");
  const metadata = useField(target?.metadata ?? false);
  const configuration = useField(target?.configuration !== false);
  const keys = useKeys().data?.map((it) => it.name) ?? [];

  const isBucket = !/^\s*(\/|file:)/.test(url.value);
  const ofBucket = ({ value }: { value: string }) => (isBucket && value.trim()) || undefined;
  const rate = limit.value === "" ? 0 : parseRate(limit.value);
  const body: Target = {
    ...target,
    name: name.value,
    url: url.value,
    endpoint: ofBucket(endpoint),
    region: ofBucket(region),
    access_key: ofBucket(accessKey),
    secret_key: ofBucket(secretKey),
    session_token: ofBucket(token),
    proxy: ofBucket(proxy),
    encryption_key: key.value || undefined,
    bandwidth_limit: rate,
    metadata: metadata.value,
    configuration: configuration.value ? undefined : false,
  };
  const options = {
    url: target && url.value !== target.url && url.value,
    endpoint: body.endpoint,
    region: body.region,
    proxy: body.proxy?.replace(/(\/\/[^:@]*):.*@/, "$1:PASSWORD@") ?? (target?.proxy ? [""] : undefined),
    "session-token-file": body.session_token && "FILE",
    "access-key": (!target || body.secret_key) && body.access_key,
    encrypt: key.value || (target?.encryption_key && "none"),
    "bandwidth-limit": limit.value || (target?.bandwidth_limit ? "0" : ""),
    metadata: metadata.value,
    "metadata=false": !metadata.value && target?.metadata,
    configuration: configuration.value && target?.configuration === false,
    "configuration=false": !configuration.value,
  };
  const operands = target ? [target.name] : [name.value || "NAME", url.value || "URL"];
  return (
    <ActionDialog
      title={target ? `Edit target ${target.name}` : "Add a backup target"}
      submit={target ? "Save" : "Add"}
      blocked={!name.value || !url.value ? "Enter a name and a place." : rate === undefined && "Correct the limit."}
      command={cairn(target ? "backup target set" : "backup target create", operands, options)}
      seen={target && seenTarget(target)}
      edits={target && body}
      run={async (headers) => {
        const params = { path: { name: body.name } };
        await (target
          ? call(api.PUT("/backup-targets/{name}", { params, body, headers, bodySerializer: withNulls }))
          : call(api.POST("/backup-targets", { body })));
        return check(name.value, `Saved target ${name.value}.`);
      }}
    >
      {!target && <TextField label="Name" {...name} />}
      <TextField label="Place" hint="s3://BUCKET/PREFIX, or a directory such as /mnt/backup." {...url} />
      {isBucket && (
        <>
          <Fields>
            <TextField label="Endpoint" placeholder="https://s3.example.com" {...endpoint} />
            <TextField label="Region" placeholder="us-east-1" {...region} />
          </Fields>
          <Fields>
            <TextField label="Access key" {...accessKey} />
            <TextField label="Secret key" type="password" placeholder={target && "Unchanged"} {...secretKey} />
          </Fields>
          <Fields>
            <TextField label="Session token" type="password" hint="Only for temporary keys." {...token} />
            <TextField label="Proxy" placeholder="http://user:password@proxy:3128" {...proxy} />
          </Fields>
        </>
      )}
      <Fields>
        <SelectField label="Encrypt with" options={[["", "Only encrypted volumes"], ...keys]} {...key} />
        <TextField label="Bandwidth limit" hint="Bytes per second, such as 100M." {...limit} />
      </Fields>
      <Checkbox label="Send a backup of the metadata every hour" {...metadata} />
      {key.value && <Checkbox label="Keep a backup of the configuration" {...configuration} />}
    </ActionDialog>
  );
}

/** Has the agents try a target. Returns `result` if one can use it, and otherwise shows why none can. */
async function check(name: string, result: string): Promise<string | undefined> {
  const { problem } = await call(api.POST("/backup-targets/{name}/check", { params: { path: { name } } }));
  if (!problem) return result;
  openDialog(
    <Dialog title={`Target ${name}`}>
      <p>The target is stored, but backups to it would wait.</p>
      <Notice tone="warn">{sentence(problem)}</Notice>
    </Dialog>,
  );
  return undefined;
}

function CheckTarget({ name }: { name: string }) {
  return (
    <ActionDialog
      title={`Check target ${name}`}
      submit="Check"
      command={cairn("backup target check", [name])}
      run={() => check(name, `An agent can make backups to ${name}.`)}
    >
      <p>Each agent lists the target, and writes and deletes a small object there.</p>
    </ActionDialog>
  );
}

function RemoveTarget({ target }: { target: Target }) {
  const { name } = target;
  return (
    <ActionDialog
      title={`Remove target ${name}`}
      submit="Remove"
      loses="The cluster forgets the target and its keys. The backups stay on it."
      command={cairn("backup target delete", [name])}
      seen={seenTarget(target)}
      run={async (headers) => {
        await call(api.DELETE("/backup-targets/{name}", { params: { path: { name } }, headers }));
        return `Removed target ${name}.`;
      }}
    />
  );
}
