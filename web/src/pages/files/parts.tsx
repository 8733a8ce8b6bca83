// What the live files and the files of a snapshot have in common.

import type { ReactNode } from "react";
import { Link } from "wouter";
import type { Schemas } from "../../api/client";
import { bytes } from "../../lib/format";
import { None, When } from "../../ui/display";
import { Empty, Tabs } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";

type Entry = Schemas["FileEntry"];

export const PAGE_SIZE = 200;
const KINDS: Record<string, string> = { file: "File", directory: "Directory", symlink: "Link", special: "Special" };

export function FileTabs() {
  return <Tabs label="Files" tabs={{ "/files": "Browse", "/directory-snapshots": "Snapshots" }} />;
}

interface EntriesProps<T> {
  page: { items: T[]; next_cursor?: string | null };
  /** That of this page. */
  cursor: string;
  /** The URL of a page of this directory. */
  pageUrl: (cursor?: string) => string;
  directoryUrl: (entry: T) => string;
  rowKey: (entry: T) => string;
  actions: (entry: T) => ReactNode;
}

export function EntryTable<T extends Entry>({ page, cursor, pageUrl, directoryUrl, rowKey, actions }: EntriesProps<T>) {
  const { items, next_cursor } = page;
  const columns: Columns<T> = [
    {
      title: "Name",
      cell: (entry) => (entry.kind === "directory" ? <Link href={directoryUrl(entry)}>{entry.name}</Link> : entry.name),
    },
    { title: "Type", width: 90, cell: ({ kind }) => KINDS[kind] },
    { title: "Size", width: 90, kind: "number", cell: ({ kind, size }) => (kind === "file" ? bytes(size) : <None />) },
    { title: "Mode", width: 70, cell: ({ mode }) => <code>{mode}</code> },
    { title: "Owner", width: 110, cell: ({ uid, gid }) => `${uid}:${gid}` },
    { title: "Modified", width: 120, cell: ({ modified_ns }) => <When seconds={modified_ns / 1e9} /> },
    { title: "Actions", kind: "actions", width: 170, cell: actions },
  ];
  const rank = ({ kind }: Entry) => (kind === "directory" ? 0 : 1);
  return (
    <>
      <Table
        label="Files"
        columns={columns}
        rows={items.toSorted((a, b) => rank(a) - rank(b) || a.name.localeCompare(b.name))}
        rowKey={rowKey}
        empty={<Empty title={cursor ? "No further entries" : "This directory is empty"} />}
      />
      {(cursor || next_cursor) && (
        <div className="body row">
          <span className="muted">{`A page has up to ${PAGE_SIZE} entries, and is sorted by itself.`}</span>
          {cursor && <Link href={pageUrl()}>First page</Link>}
          {next_cursor && <Link href={pageUrl(next_cursor)}>Next page</Link>}
        </div>
      )}
    </>
  );
}
