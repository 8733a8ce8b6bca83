// The snapshots of directories, and the names in one of them.

import { Link } from "wouter";
import { PAGE_MAX, type Schemas, api, call, everything, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS } from "../../api/queries";
import { useMay } from "../../api/session";
import { useParameter } from "../../lib/browser";
import { bytes, count } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { Badge, Notice, When } from "../../ui/display";
import { Empty, Loaded, Page, Panel, dataOf } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { EntryTable, FileTabs, HexPath } from "./parts";
import { DeleteSnapshot, INEXACT, Restore, type Snapshot, TakeSnapshot } from "./snapshotDialogs";

type Entry = Schemas["SnapshotFile"];

/** Counting what the snapshots keep reads everything that has changed. */
const COUNT_PERIOD_MS = 60_000;

const listUrl = (path: string) => `/directory-snapshots?${new URLSearchParams({ path })}`;

function browseUrl({ path, name }: Snapshot, file = "", cursor = "", search = ""): string {
  const parameters = new URLSearchParams({
    path,
    name,
    ...(file && { file }),
    ...(cursor && { cursor }),
    ...(search && { search }),
  });
  return `/directory-snapshots?${parameters}`;
}

/** Those of all directories if `path` is empty. */
function useSnapshots(path: string, kept: boolean) {
  const read = () =>
    everything(({ params }) =>
      api.GET("/directory-snapshots", { params: { query: { ...params.query, path: path || undefined, kept } } }),
    );
  const refetchInterval = kept ? COUNT_PERIOD_MS : GAUGE_PERIOD_MS;
  return useLive(["directory-snapshots", path, kept], [], read, { refetchInterval });
}

export function DirectorySnapshots() {
  const [path, name] = [useParameter("path"), useParameter("name")];
  return path && name ? <Browser path={path} name={name} /> : <List path={path} />;
}

function List({ path }: { path: string }) {
  const snapshots = useSnapshots(path, false);
  const counted = new Map((useSnapshots(path, true).data ?? []).map((snapshot) => [snapshot.id, snapshot]));
  const columns: Columns<Snapshot> = [
    { title: "Directory", cell: (row) => <Link href={listUrl(row.path)}>{row.path}</Link> },
    {
      title: "Snapshot",
      cell: (row) => (
        <>
          <Link href={browseUrl(row)}>{row.name}</Link> {row.inexact && <Badge tone="warn">Inexact</Badge>}
        </>
      ),
    },
    { title: "Created", width: 120, cell: (row) => <When seconds={row.created_ns / 1e9} /> },
    { title: "Changed files", width: 120, kind: "number", cell: ({ id }) => count(counted.get(id)?.kept_files) },
    { title: "Keeps up to", width: 110, kind: "number", cell: ({ id }) => bytes(counted.get(id)?.kept_bytes) },
    {
      title: "Actions",
      kind: "actions",
      width: 90,
      cell: (row) => (
        <Action needs="operator" label={`Delete ${row.name} of ${row.path}`} dialog={<DeleteSnapshot snapshot={row} />}>
          Delete
        </Action>
      ),
    },
  ];
  const take = (
    <Action needs="operator" primary dialog={<TakeSnapshot path={path} />}>
      Take snapshot
    </Action>
  );
  const empty = <Empty title="No snapshots">A snapshot keeps the files below a directory as of one instant.</Empty>;
  return (
    <Page title="Files" actions={take}>
      <FileTabs />
      <Panel title={path ? `Snapshots of ${path}` : undefined}>
        <Loaded query={snapshots}>
          {(rows) => <Table label="Snapshots" columns={columns} rows={rows} rowKey={({ id }) => id} empty={empty} />}
        </Loaded>
      </Panel>
    </Page>
  );
}

function Browser({ path, name }: { path: string; name: string }) {
  const [query, file, maySee] = [useSnapshots(path, false), useParameter("file"), useMay("operator")];
  const snapshot = dataOf(query)?.find((it) => it.name === name);
  const parent: [string, string] = [`Snapshots of ${path}`, listUrl(path)];
  if (!snapshot) {
    return (
      <Page title={name} parent={parent}>
        <Panel>
          <Loaded query={query}>{() => <Empty title="The directory has no such snapshot" />}</Loaded>
        </Panel>
      </Page>
    );
  }
  const restore = (
    <Action needs="operator" dialog={<Restore snapshot={snapshot} fileHex={file} isDirectory />}>
      Restore this directory
    </Action>
  );
  return (
    <Page title={name} parent={parent} actions={restore}>
      {snapshot.inexact && <Notice tone="warn">{INEXACT}</Notice>}
      <HexPath root={snapshot.path} hex={file} url={(hex) => browseUrl(snapshot, hex)} />
      <Panel>
        {maySee ? <Entries snapshot={snapshot} file={file} /> : <Empty title="Only operators see the names of files" />}
      </Panel>
    </Page>
  );
}

function Entries({ snapshot, file }: { snapshot: Snapshot; file: string }) {
  const { id, path, name } = snapshot;
  const [cursor, search] = [useParameter("cursor"), useParameter("search")];
  // For each page the server reads the whole directory.
  const query = { path, file_hex: file, search: search || undefined, cursor, limit: PAGE_MAX };
  const read = () => call(api.GET("/directory-snapshots/{name}/files", { params: { path: { name }, query } }));
  const actions = (entry: Entry) => (
    <Action
      needs="operator"
      label={`Restore ${entry.name}`}
      dialog={<Restore snapshot={snapshot} fileHex={entry.file_hex} isDirectory={entry.kind === "directory"} />}
    >
      Restore
    </Action>
  );
  const entries = useLive(["snapshot-files", id, file, cursor, search], [], read, {
    // The search field must stay while its answer is on the way.
    placeholderData: (last, old) => (old?.queryKey[1] === id && old.queryKey[2] === file ? last : undefined),
  });
  return (
    <Loaded query={entries}>
      {(page) => (
        <EntryTable<Entry>
          page={page}
          cursor={cursor}
          isSearchedWhole
          pageUrl={(at) => browseUrl(snapshot, file, at, search)}
          directoryUrl={(entry) => browseUrl(snapshot, entry.file_hex)}
          rowKey={(entry) => entry.file_hex}
          actions={actions}
        />
      )}
    </Loaded>
  );
}
