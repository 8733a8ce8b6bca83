// What the live files, and those of a snapshot or a backup, have in common.

import { Fragment, type ReactNode } from "react";
import { Link } from "wouter";
import type { Schemas } from "../../api/client";
import { useParameter } from "../../lib/browser";
import { bytes } from "../../lib/format";
import { None, When } from "../../ui/display";
import { Search } from "../../ui/fields";
import { Empty, Tabs } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { textOf } from "./snapshotDialogs";

type Entry = Pick<Schemas["BackupEntry"], "name" | "kind" | "size" | "mode" | "uid" | "gid" | "modified_ns">;

export const PAGE_SIZE = 200;
const KINDS: Record<string, string> = {
  file: "File",
  directory: "Directory",
  symlink: "Link",
  special: "Special",
  left_out: "Left out",
};

export function FileTabs() {
  return <Tabs label="Files" tabs={{ "/files": "Browse", "/directory-snapshots": "Snapshots" }} />;
}

/** The names of a path in hexadecimal, each in hexadecimal. */
function namesOf(hex: string): string[] {
  const spaced = (hex.match(/../g) ?? []).join(" ");
  return spaced.split("2f").flatMap((name) => name.replaceAll(" ", "") || []);
}

/** A link to `root`, and one to each directory of a path below it that is given in hexadecimal. */
export function HexPath({ root, hex, url }: { root: string; hex: string; url: (hex: string) => string }) {
  const names = namesOf(hex);
  return (
    <nav aria-label="Path" className="path">
      <Link href={url("")}>{root}</Link>
      {names.map((name, index) => (
        <Fragment key={index}>
          {" / "}
          <Link href={url(names.slice(0, index + 1).join("2f"))}>{textOf(name)}</Link>
        </Fragment>
      ))}
    </nav>
  );
}

interface PagerProps {
  cursor: string;
  next?: string | null;
  url: (cursor?: string) => string;
  /** A remark on the order. */
  children: ReactNode;
}

export function Pager({ cursor, next, url, children }: PagerProps) {
  if (!cursor && !next) return null;
  return (
    <div className="body row">
      <span className="muted">{children}</span>
      {cursor && <Link href={url()}>First page</Link>}
      {next && <Link href={url(next)}>Next page</Link>}
    </div>
  );
}

interface EntriesProps<T> {
  page: { items: T[]; next_cursor?: string | null };
  /** That of this page. */
  cursor: string;
  /** The server has searched all pages. */
  isSearchedWhole?: boolean;
  /** The URL of a page of this directory. */
  pageUrl: (cursor?: string) => string;
  directoryUrl: (entry: T) => string;
  rowKey: (entry: T) => string;
  actions: (entry: T) => ReactNode;
}

export function EntryTable<T extends Entry>(props: EntriesProps<T>) {
  const { page, cursor, isSearchedWhole, pageUrl, directoryUrl, rowKey, actions } = props;
  const { next_cursor } = page;
  const search = useParameter("search").toLowerCase();
  const items = page.items.filter(({ name }) => name.toLowerCase().includes(search));
  const columns: Columns<T> = [
    {
      title: "Name",
      cell: (entry) => (entry.kind === "directory" ? <Link href={directoryUrl(entry)}>{entry.name}</Link> : entry.name),
    },
    { title: "Type", width: 90, cell: ({ kind }) => KINDS[kind] },
    { title: "Size", width: 90, kind: "number", cell: ({ kind, size }) => (kind === "file" ? bytes(size) : <None />) },
    { title: "Mode", width: 70, cell: ({ mode }) => <code>{mode}</code> },
    { title: "Owner", width: 110, cell: ({ kind, uid, gid }) => (kind === "left_out" ? <None /> : `${uid}:${gid}`) },
    {
      title: "Modified",
      width: 120,
      cell: ({ kind, modified_ns }) => (kind === "left_out" ? <None /> : <When seconds={modified_ns / 1e9} />),
    },
    { title: "Actions", kind: "actions", width: 170, cell: actions },
  ];
  const rank = ({ kind }: Entry) => (kind === "directory" ? 0 : 1);
  return (
    <>
      <div className="body">
        {isSearchedWhole ? (
          <Search name="search" label="Search this directory" resets="cursor" />
        ) : (
          <Search name="search" label={cursor || next_cursor ? "Search this page" : "Search this directory"} />
        )}
      </div>
      <Table
        label="Files"
        columns={columns}
        rows={items.toSorted((a, b) => rank(a) - rank(b) || a.name.localeCompare(b.name))}
        rowKey={rowKey}
        empty={<Empty title={search ? "No name matches" : cursor ? "No further entries" : "This directory is empty"} />}
      />
      <Pager cursor={cursor} next={next_cursor} url={pageUrl}>
        This directory has several pages. {!isSearchedWhole && "Each is sorted and searched by itself."}
      </Pager>
    </>
  );
}
