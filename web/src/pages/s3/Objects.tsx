// The objects of a bucket, with its prefixes as folders.

import { Link } from "wouter";
import { type Schemas, api, call, useLive } from "../../api/client";
import { managedCluster } from "../../api/manager";
import { setParameters, useChoice, useParameter, useSettled } from "../../lib/browser";
import { bytes } from "../../lib/format";
import { Button, Segments } from "../../ui/Button";
import { Action } from "../../ui/dialogs";
import { Badge, None, When } from "../../ui/display";
import { Search } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { BucketPage, useBucket } from "./BucketPage";
import { DeleteObject, ShareObject, download } from "./objectActions";
import { bucketUrl } from "./shared";
import { UploadObjects } from "./UploadObjects";

type Entry = Schemas["S3Object"];

const PAGE_SIZE = 100;
/** Each listing is an audit event, so none is made for a word that is half typed. */
const TYPING_PAUSE_MS = 400;
const THROUGH_MANAGER = managedCluster !== null && "Objects do not pass through a manager. Use the cluster’s console.";

export function Objects({ name }: { name: string }) {
  const folder = useParameter("prefix");
  const upload = (
    <Action needs="admin" primary blocked={THROUGH_MANAGER} dialog={<UploadObjects bucket={name} folder={folder} />}>
      Upload
    </Action>
  );
  return (
    <BucketPage name={name} actions={upload}>
      <Folder key={folder} bucket={name} folder={folder} />
    </BucketPage>
  );
}

function Folder({ bucket, folder }: { bucket: string; folder: string }) {
  const [show] = useChoice("show", ["latest", "versions"]);
  const [starts, cursor] = [useSettled(useParameter("starts"), TYPING_PAUSE_MS), useParameter("cursor")];
  const query = { prefix: folder + starts, versions: show === "versions", cursor, limit: PAGE_SIZE };
  const read = () => call(api.GET("/s3/buckets/{name}/objects", { params: { path: { name: bucket }, query } }));
  const page = useLive(["s3", "objects", bucket, query], [], read);
  const isVersioned = useBucket(bucket)?.versioning === "enabled";
  const urlOf = (prefix: string) =>
    `${bucketUrl(bucket)}?${new URLSearchParams({ prefix, ...(query.versions && { show }) })}`;
  const turn = (to: string) => setParameters({ cursor: to }, { replace: false });

  const columns: Columns<Entry> = [
    {
      title: "Name",
      cell: ({ key, kind, latest }) => {
        const name = <bdi className="object-key">{key.slice(folder.length) || <None>(this folder)</None>}</bdi>;
        if (kind === "folder") return <Link href={urlOf(key)}>{name}</Link>;
        return (
          <>
            {name} {kind === "delete_marker" && <Badge tone="warn">Delete marker</Badge>}
            {!latest && <Badge>Old version</Badge>}
          </>
        );
      },
    },
    query.versions && { title: "Version", width: 160, cell: ({ version }) => version && <code>{version}</code> },
    { title: "Size", kind: "number", width: 100, cell: ({ size }) => (size == null ? <None /> : bytes(size)) },
    { title: "Modified", width: 140, cell: ({ modified }) => <When seconds={modified} /> },
    {
      title: "Actions",
      kind: "actions",
      width: 220,
      cell: (entry) => entry.kind !== "folder" && <Actions bucket={bucket} entry={entry} isVersioned={isVersioned} />,
    },
  ];
  const empty = (
    <Empty title={starts ? "No name starts with this" : "No objects"}>
      {!starts && "Upload files here or with an S3 client."}
    </Empty>
  );
  return (
    <Panel>
      <header className="folder-bar">
        <Crumbs bucket={bucket} folder={folder} urlOf={urlOf} />
        <div className="row push">
          <Search name="starts" label="Name starts with" resets="cursor" />
          <Segments
            label="Show"
            value={show}
            options={{ latest: "Latest", versions: "All versions" }}
            onChange={(choice) => setParameters({ show: choice === "latest" ? "" : choice, cursor: "" })}
          />
        </div>
      </header>
      <Loaded query={page}>
        {({ items, next_cursor: next }) => (
          <>
            <Table
              label="Objects"
              columns={columns}
              rows={items}
              rowKey={(it) => `${it.version} ${it.key}`}
              empty={empty}
            />
            {(cursor || next) && (
              <footer className="row">
                <Button quiet blocked={!cursor && "This is the first page."} onClick={() => turn("")}>
                  First page
                </Button>
                <Button quiet blocked={!next && "This is the last page."} onClick={() => turn(next ?? "")}>
                  Next page
                </Button>
              </footer>
            )}
          </>
        )}
      </Loaded>
    </Panel>
  );
}

function Crumbs({ bucket, folder, urlOf }: { bucket: string; folder: string; urlOf: (prefix: string) => string }) {
  const names = folder.match(/[^/]*\/|[^/]+$/g) ?? [];
  return (
    <nav className="crumbs" aria-label="Folder">
      {[`${bucket}/`, ...names].map((name, depth) => (
        <Link
          key={depth}
          href={urlOf(names.slice(0, depth).join(""))}
          aria-current={depth === names.length ? "page" : undefined}
        >
          <bdi className="object-key">{name}</bdi>
        </Link>
      ))}
    </nav>
  );
}

function Actions(props: { bucket: string; entry: Entry; isVersioned: boolean }) {
  const { key, version, kind } = props.entry;
  const subject = version ? `${key}, version ${version}` : key;
  return (
    <>
      {kind === "object" && (
        <>
          <Button label={`Download ${subject}`} blocked={THROUGH_MANAGER} onClick={() => void download(props)}>
            Download
          </Button>
          <Action needs="admin" label={`Share ${subject}`} dialog={<ShareObject {...props} />}>
            Share
          </Action>
        </>
      )}
      <Action needs="admin" danger label={`Delete ${subject}`} dialog={<DeleteObject {...props} />}>
        Delete
      </Action>
    </>
  );
}
