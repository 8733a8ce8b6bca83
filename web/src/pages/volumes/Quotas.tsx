// The quotas of directories, and the dialog that sets one.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, count, exactSize, parseCount, parseQuota } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Meter, None } from "../../ui/display";
import { TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { VolumeTabs } from "./Volumes";

type Quota = Schemas["DirectoryQuota"];

/** Usage changes without an event. */
const REFRESH_MS = 5000;

const UNLIMITED = <None>No limit</None>;

/** The share of the limit that is closest to being reached. */
function fullness({ used_bytes, quota_bytes, used_files, quota_files }: Quota): number {
  return Math.max(quota_bytes ? used_bytes / quota_bytes : 0, quota_files ? used_files / quota_files : 0);
}

const COLUMNS: Columns<Quota> = [
  { title: "Directory", cell: ({ path }) => <code>{path}</code> },
  { title: "Used", width: 100, cell: (row) => bytes(row.used_bytes) },
  { title: "Size limit", width: 110, cell: (row) => (row.quota_bytes ? bytes(row.quota_bytes) : UNLIMITED) },
  { title: "Files", width: 100, cell: (row) => count(row.used_files) },
  { title: "File limit", width: 110, cell: (row) => (row.quota_files ? count(row.quota_files) : UNLIMITED) },
  {
    title: "Full",
    width: 150,
    cell: (row) =>
      row.counting ? <None>Counting</None> : <Meter label={`Usage of ${row.path}`} value={fullness(row)} total={1} />,
  },
  {
    title: "Actions",
    kind: "actions",
    width: 90,
    cell: (row) => (
      <Action needs="operator" label={`Edit the quota of ${row.path}`} dialog={<EditQuota existing={row} />}>
        Edit
      </Action>
    ),
  },
];

export const useQuotas = () =>
  useLive(["quotas"], [], () => everything((page) => api.GET("/quotas", page)), {
    refetchInterval: REFRESH_MS,
  });

export function Quotas() {
  const quotas = useQuotas();
  const add = (
    <Action needs="operator" primary dialog={<EditQuota />}>
      Set quota
    </Action>
  );
  const empty = (
    <Empty title="No quotas">A quota limits the bytes and files below a directory of the shared file system.</Empty>
  );
  return (
    <Page title="Volumes" actions={add}>
      <VolumeTabs />
      <Panel>
        <Loaded query={quotas}>
          {(rows) => (
            <Table label="Directory quotas" columns={COLUMNS} rows={rows} rowKey={({ path }) => path} empty={empty} />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

export function EditQuota({ existing, at = "" }: { existing?: Quota; at?: string }) {
  const directory = useField(existing?.path ?? at);
  const size = useField(existing?.quota_bytes ? exactSize(existing.quota_bytes) : "");
  const files = useField(existing?.quota_files?.toString() ?? "");
  const path = directory.value;
  // A path that is typed may have a quota already, of which an empty field must remove nothing.
  const limit = (text: string, parse: typeof parseCount) => (text.trim() === "" ? (existing ? 0 : null) : parse(text));
  const wanted = { bytes: limit(size.value, parseQuota), files: limit(files.value, parseCount) };
  const isRemoved = !wanted.bytes && !wanted.files;
  const body = {
    quota_bytes: existing && wanted.bytes === (existing.quota_bytes ?? 0) ? null : wanted.bytes,
    quota_files: existing && wanted.files === (existing.quota_files ?? 0) ? null : wanted.files,
  };
  const quotas = useQuotas().data;
  const kept = existing ? undefined : quotas?.find((quota) => quota.path === path.replace(/(.)\/+$/, "$1"));
  const ifEmpty = (now?: string | 0 | null) => (now ? `Empty keeps the present ${now}.` : "Empty for no limit.");
  const pairs = [
    body.quota_bytes !== null && `quota-bytes=${body.quota_bytes ? exactSize(body.quota_bytes) : "none"}`,
    body.quota_files !== null && `quota-files=${body.quota_files ? body.quota_files : "none"}`,
  ].filter((pair) => pair !== false);
  return (
    <ActionDialog
      title={existing ? `Quota of ${path}` : "Set a quota"}
      submit="Save"
      blocked={
        (!path.startsWith("/") && "Enter a path that begins with a slash.") ||
        (body.quota_bytes === undefined && "Enter a size such as 10G.") ||
        (body.quota_files === undefined && "Enter a whole number of files.") ||
        (isRemoved && !existing && "Enter a limit.")
      }
      command={cairn("file set -p", [path || "PATH", ...pairs])}
      seen={existing && seenAt("/quotas", existing, "path", "quota_bytes", "quota_files")}
      edits={existing && body}
      run={async (headers) => {
        await call(api.PATCH("/directories", { params: { query: { path } }, body, headers }));
        return isRemoved ? `Removed the quota of ${path}.` : `Set the quota of ${path}.`;
      }}
    >
      {!existing && <TextField label="Directory" hint="Relative to the root of the cluster." {...directory} />}
      <TextField
        label="Size limit"
        hint={`Such as 10G, before redundancy. ${ifEmpty(kept?.quota_bytes && bytes(kept.quota_bytes))}`}
        {...size}
      />
      <TextField
        label="File limit"
        hint={`Directories count too. ${ifEmpty(kept?.quota_files && count(kept.quota_files))}`}
        {...files}
      />
    </ActionDialog>
  );
}
