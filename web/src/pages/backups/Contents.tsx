// The files or the versions in the backup of a directory or a bucket.

import { type Schemas, api, call, useLive } from "../../api/client";
import { useMay } from "../../api/session";
import { useParameter } from "../../lib/browser";
import { bytes } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { None, When } from "../../ui/display";
import { Search } from "../../ui/fields";
import { Empty, Loaded, Page, Panel, PendingPage, dataOf } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { EntryTable, HexPath, PAGE_SIZE, Pager } from "../files/parts";
import { RestoreFiles, RestoreObjects, type Subject } from "./restoreDialogs";

type Entry = Schemas["BackupEntry"];
type Place = Partial<Record<"file" | "prefix" | "cursor", string>>;

export function contentsUrl({ target, backup }: Subject, place: Place = {}): string {
  const given = Object.entries(place).flatMap(([name, value]) => (value ? [[name, value]] : []));
  return `/backups/contents?${new URLSearchParams([["target", target], ["id", backup.id], ...given])}`;
}

export function BackupContents() {
  const [target, id] = [useParameter("target"), useParameter("id")];
  const read = () => call(api.GET("/backup-targets/{name}/backups/{id}", { params: { path: { name: target, id } } }));
  const query = useLive(["backup", target, id], [], read);
  const backup = dataOf(query);
  const parent: [string, string] = [`Backups on ${target}`, `/backups?${new URLSearchParams({ target })}`];
  if (!backup) return <PendingPage title={id} parent={parent} query={query} />;
  const props = { subject: { target, backup }, parent };
  return backup.kind === "bucket" ? <Bucket {...props} /> : <Directory {...props} />;
}

interface Props {
  subject: Subject;
  parent: [string, string];
}

function useEntries({ target, backup: { id } }: Subject, within: { path?: string; path_hex?: string }, on: boolean) {
  const cursor = useParameter("cursor");
  const params = { path: { name: target, id }, query: { ...within, cursor, limit: PAGE_SIZE } };
  const read = () => call(api.GET("/backup-targets/{name}/backups/{id}/entries", { params }));
  return { cursor, entries: useLive(["backup-entries", params], [], read, { enabled: on }) };
}

function Directory({ subject, parent }: Props) {
  const [file, maySee] = [useParameter("file"), useMay("operator")];
  const { cursor, entries } = useEntries(subject, { path_hex: file }, maySee);
  const hexOf = (entry: Entry) => entry.path_hex ?? "";
  const actions = (entry: Entry) => (
    <Action
      needs="operator"
      label={`Restore ${entry.name}`}
      blocked={entry.kind === "left_out" && "The backup could not read it. Try an earlier one."}
      dialog={<RestoreFiles {...subject} pathHex={hexOf(entry)} isDirectory={entry.kind === "directory"} />}
    >
      Restore
    </Action>
  );
  const restore = (
    <Action needs="operator" dialog={<RestoreFiles {...subject} pathHex={file} />}>
      Restore this directory
    </Action>
  );
  return (
    <Page title={subject.backup.id} parent={parent} actions={restore}>
      <HexPath root={subject.backup.volume} hex={file} url={(hex) => contentsUrl(subject, { file: hex })} />
      <Panel>
        {maySee ? (
          <Loaded query={entries}>
            {(page) => (
              <EntryTable<Entry>
                {...{ page, cursor, actions }}
                pageUrl={(at) => contentsUrl(subject, { file, cursor: at })}
                directoryUrl={(entry) => contentsUrl(subject, { file: hexOf(entry) })}
                rowKey={hexOf}
              />
            )}
          </Loaded>
        ) : (
          <Empty title="Only operators see the names of files" />
        )}
      </Panel>
    </Page>
  );
}

function versionColumns(subject: Subject): Columns<Entry> {
  const isObject = ({ kind }: Entry) => kind === "object";
  return [
    { title: "Key", kind: "wrap", cell: ({ name }) => name },
    { title: "Type", width: 120, cell: (entry) => (isObject(entry) ? "Object" : "Delete marker") },
    { title: "Version", width: 160, cell: ({ version_id }) => <code>{version_id}</code> },
    { title: "Size", width: 90, kind: "number", cell: (entry) => (isObject(entry) ? bytes(entry.size) : <None />) },
    { title: "Written", width: 120, cell: (entry) => <When seconds={entry.modified_ns / 1e9} /> },
    {
      title: "Actions",
      kind: "actions",
      width: 90,
      cell: (entry) =>
        isObject(entry) && (
          <Action
            needs="admin"
            label={`Restore version ${entry.version_id} of ${entry.name}`}
            dialog={<RestoreObjects {...subject} version={entry} />}
          >
            Restore
          </Action>
        ),
    },
  ];
}

function Bucket({ subject, parent }: Props) {
  const [prefix, maySee] = [useParameter("prefix"), useMay("admin")];
  const { cursor, entries } = useEntries(subject, { path: prefix }, maySee);
  const restore = (
    <Action needs="admin" dialog={<RestoreObjects {...subject} prefix={prefix} />}>
      {prefix ? "Restore this prefix" : "Restore this bucket"}
    </Action>
  );
  const search = maySee && <Search name="prefix" label="Start of the keys" resets="cursor" exact />;
  return (
    <Page title={subject.backup.id} parent={parent} actions={restore}>
      <Panel title={subject.backup.volume} aside={search}>
        {maySee ? (
          <Loaded query={entries}>
            {({ items, next_cursor }) => (
              <>
                <Table
                  label="Versions"
                  columns={versionColumns(subject)}
                  rows={items}
                  rowKey={({ name, version_id }) => `${version_id}/${name}`}
                  empty={<Empty title="No objects" />}
                />
                <Pager cursor={cursor} next={next_cursor} url={(at) => contentsUrl(subject, { prefix, cursor: at })}>
                  The versions of one key are listed from the newest.
                </Pager>
              </>
            )}
          </Loaded>
        ) : (
          <Empty title="Only admins see the keys of objects" />
        )}
      </Panel>
    </Page>
  );
}
