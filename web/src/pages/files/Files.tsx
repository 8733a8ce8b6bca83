// The directories of the shared file system, with the attributes of their entries and without any content.

import { Fragment } from "react";
import { Link } from "wouter";
import { type Schemas, api, largePage, useLive } from "../../api/client";
import { useMay } from "../../api/session";
import { useParameter } from "../../lib/browser";
import { bytes } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { Figures } from "../../ui/display";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { EditQuota, useQuotas } from "../volumes/Quotas";
import { CloneFile, EditAttributes, useAttributes } from "./dialogs";
import { EntryTable, FileTabs } from "./parts";
import { TakeSnapshot } from "./snapshotDialogs";

type Entry = Schemas["FileEntry"];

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
  const take = (
    <Action needs="operator" dialog={<TakeSnapshot path={path} />}>
      Take snapshot
    </Action>
  );
  return (
    <Page
      title="Files"
      actions={
        <>
          <QuotaAction path={path} />
          {take}
        </>
      }
    >
      <FileTabs />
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

function QuotaAction({ path }: { path: string }) {
  const quotas = useQuotas().data;
  const dialog = <EditQuota existing={quotas?.find((quota) => quota.path === path)} at={path} />;
  return (
    <Action needs="operator" blocked={!quotas && "The quotas are still loading."} dialog={dialog}>
      Quota
    </Action>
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
          Compression: values.compression,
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
  const read = () => largePage((page) => api.GET("/files", { params: { query: { path, ...page } } }), cursor);
  const pathOf = ({ name }: Entry) => joined([...names, name]);
  return (
    <Loaded query={useLive(["files", path, cursor], [], read)}>
      {(page) => (
        <EntryTable<Entry>
          page={page}
          cursor={cursor}
          pageUrl={(at) => urlOf(path, at)}
          directoryUrl={(entry) => urlOf(pathOf(entry))}
          rowKey={({ inode, name }) => `${inode}/${name}`}
          actions={(entry) => <Actions entry={entry} path={pathOf(entry)} />}
        />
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
