// The directories of the shared file system, with the attributes of their entries and without any content.

import { Fragment } from "react";
import { Link } from "wouter";
import { type Schemas, api, call, useLive } from "../../api/client";
import { useMay } from "../../api/session";
import { useParameter } from "../../lib/browser";
import { bytes } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { Figures, None, When } from "../../ui/display";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { CloneFile, EditAttributes, useAttributes } from "./dialogs";

type Entry = Schemas["FileEntry"];

const PAGE_SIZE = 200;
const KINDS: Record<string, string> = { file: "File", directory: "Directory", symlink: "Link", special: "Special" };

const urlOf = (path: string, cursor?: string) => `/files?${new URLSearchParams({ path, ...(cursor && { cursor }) })}`;
const joined = (names: string[]) => `/${names.join("/")}`;

export function Files() {
  const names = useParameter("path").split("/").filter(Boolean);
  const path = joined(names);
  const edit = (
    <Action needs={path === "/" ? "admin" : "operator"} dialog={<EditAttributes path={path} isDirectory />}>
      Edit attributes
    </Action>
  );
  return (
    <Page title="Files">
      <nav aria-label="Path" className="path">
        <Link href={urlOf("/")}>Root</Link>
        {names.map((name, index) => (
          <Fragment key={index}>
            {" / "}
            <Link href={urlOf(joined(names.slice(0, index + 1)))}>{name}</Link>
          </Fragment>
        ))}
      </nav>
      <Panel title="New files in this directory get" aside={edit}>
        <Loaded query={useAttributes(path)}>{(values) => <Attributes values={values} />}</Loaded>
      </Panel>
      <Panel>
        {useMay("operator") ? <Entries names={names} /> : <Empty title="Only operators see the names of files" />}
      </Panel>
    </Page>
  );
}

function Attributes({ values }: { values: Record<string, string> }) {
  const size = (key: string) => (/^\d+$/.test(values[key] ?? "") ? bytes(Number(values[key])) : values[key]);
  const hasQuota = /^\d+$/.test(values["quota-bytes"] ?? "");
  return (
    <div className="body">
      <Figures>
        {{
          Replicas: values.replicas,
          Encoding: values.encoding,
          "Failure domain": values["failure-domain"],
          Tier: values.tier,
          "Chunk size": size("chunk-size"),
          Encryption: values.encryption,
          Quota: hasQuota && `${size("used-bytes")} of ${size("quota-bytes")}`,
        }}
      </Figures>
    </div>
  );
}

function Entries({ names }: { names: string[] }) {
  const [path, cursor] = [joined(names), useParameter("cursor")];
  const read = () => call(api.GET("/files", { params: { query: { path, cursor, limit: PAGE_SIZE } } }));
  const pathOf = ({ name }: Entry) => joined([...names, name]);
  const columns: Columns<Entry> = [
    {
      title: "Name",
      cell: (entry) =>
        entry.kind === "directory" ? <Link href={urlOf(pathOf(entry))}>{entry.name}</Link> : entry.name,
    },
    { title: "Type", width: 90, cell: ({ kind }) => KINDS[kind] },
    { title: "Size", width: 90, kind: "number", cell: ({ kind, size }) => (kind === "file" ? bytes(size) : <None />) },
    { title: "Mode", width: 70, cell: ({ mode }) => <code>{mode}</code> },
    { title: "Owner", width: 110, cell: ({ uid, gid }) => `${uid}:${gid}` },
    { title: "Modified", width: 120, cell: ({ modified_ns }) => <When seconds={modified_ns / 1e9} /> },
    { title: "Actions", kind: "actions", width: 170, cell: (entry) => <Actions entry={entry} path={pathOf(entry)} /> },
  ];
  const rank = ({ kind }: Entry) => (kind === "directory" ? 0 : 1);
  return (
    <Loaded query={useLive(["files", path, cursor], [], read)}>
      {({ items, next_cursor }) => (
        <>
          <Table
            label="Files"
            columns={columns}
            rows={items.toSorted((a, b) => rank(a) - rank(b) || a.name.localeCompare(b.name))}
            rowKey={({ inode, name }) => `${inode}/${name}`}
            empty={<Empty title="This directory is empty" />}
          />
          {(cursor || next_cursor) && (
            <div className="body row">
              <span className="muted">{`A page has up to ${PAGE_SIZE} entries, and is sorted by itself.`}</span>
              {cursor && <Link href={urlOf(path)}>First page</Link>}
              {next_cursor && <Link href={urlOf(path, next_cursor)}>Next page</Link>}
            </div>
          )}
        </>
      )}
    </Loaded>
  );
}

function Actions({ entry: { name, kind }, path }: { entry: Entry; path: string }) {
  if (kind !== "file" && kind !== "directory") return null;
  const subject = { path, isDirectory: kind === "directory" };
  const blocked = name.includes("\ufffd") && "This name is not UTF-8. Use the command line.";
  return (
    <>
      <Action
        needs="operator"
        label={`Attributes of ${name}`}
        blocked={blocked}
        dialog={<EditAttributes {...subject} />}
      >
        Attributes
      </Action>
      <Action needs="operator" label={`Clone ${name}`} blocked={blocked} dialog={<CloneFile {...subject} />}>
        Clone
      </Action>
    </>
  );
}
