// The objects of a bucket, with its prefixes as folders.

import { Link } from "wouter";
import { type Schemas, api, call, useLive } from "../../api/client";
import { useMay } from "../../api/session";
import { setParameters, useChoice, useParameter, useSettled } from "../../lib/browser";
import { bytes } from "../../lib/format";
import { Button, Segments } from "../../ui/Button";
import { Action, openDialog } from "../../ui/dialogs";
import { Badge, None, When } from "../../ui/display";
import { Search } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { SelectionBar, useSelectColumn, useSelection } from "../../ui/selection";
import { type Columns, Table } from "../../ui/Table";
import { BucketPage, useBucket } from "./BucketPage";
import { DeleteEntries, DeleteObject, type Entry } from "./deletion";
import { type Chosen, useDrop } from "./dropping";
import { ShareObject, download } from "./objectActions";
import { ObjectDetails } from "./ObjectDetails";
import { THROUGH_MANAGER, bucketUrl } from "./shared";
import { RestoreVersion, Undelete } from "./Undelete";
import { UploadObjects } from "./UploadObjects";

const PAGE_SIZE = 100;
/** Browsers drop further downloads that a page starts at once. */
const DOWNLOADS_MAX = 10;
/** Each listing is an audit event, so none is made for a word that is half typed. */
const TYPING_PAUSE_MS = 400;

export function Objects({ name }: { name: string }) {
  const folder = useParameter("prefix");
  const upload = (
    <Action needs="admin" primary blocked={THROUGH_MANAGER} dialog={<UploadObjects bucket={name} folder={folder} />}>
      Upload
    </Action>
  );
  const onDrop = (files: Chosen[]) => openDialog(<UploadObjects bucket={name} folder={folder} dropped={files} />);
  const isOver = useDrop(useMay("admin") && !THROUGH_MANAGER && onDrop);
  return (
    <BucketPage name={name} actions={upload}>
      <div className={isOver ? "dropping" : undefined}>
        <Folder key={folder} bucket={name} folder={folder} />
      </div>
    </BucketPage>
  );
}

function entryOf(object: Schemas["S3Object"]): Entry {
  const name = object.version ? `${object.key}, version ${object.version}` : object.key;
  return { ...object, id: `${object.kind} ${object.version} ${object.key}`, name };
}

function Folder({ bucket, folder }: { bucket: string; folder: string }) {
  const [show] = useChoice("show", ["latest", "versions"]);
  const [starts, cursor] = [useSettled(useParameter("starts"), TYPING_PAUSE_MS), useParameter("cursor")];
  const query = { prefix: folder + starts, versions: show === "versions", cursor, limit: PAGE_SIZE };
  const read = () => call(api.GET("/s3/buckets/{name}/objects", { params: { path: { name: bucket }, query } }));
  const page = useLive(["s3", "objects", bucket, query], [], read);
  const rows = page.data?.items.map(entryOf) ?? [];
  const chosen = useSelection<Entry>(JSON.stringify(query));
  // A row that has left the list is no longer selected.
  const selection = { ...chosen, items: rows.filter(chosen.has) };
  const all = { total: rows.length, select: () => selection.set(rows) };
  const select = useSelectColumn(selection, (entry: Entry) => entry, all);
  const place = { bucket, info: useBucket(bucket), versions: query.versions, onDone: selection.remove };
  const urlOf = (prefix: string) =>
    `${bucketUrl(bucket)}?${new URLSearchParams({ prefix, ...(query.versions && { show }) })}`;
  const turn = (to: string) => setParameters({ cursor: to }, { replace: false });

  const columns: Columns<Entry> = [
    select,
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
      width: place.versions ? 350 : 280,
      cell: (entry) => <Actions {...place} entry={entry} />,
    },
  ];
  const empty = (
    <Empty title={starts ? "No name starts with this" : "No objects"}>
      {!starts && "Drop files or directories here, or upload them with an S3 client."}
    </Empty>
  );
  return (
    <Panel>
      <header className="folder-bar">
        <Crumbs bucket={bucket} folder={folder} urlOf={urlOf} />
        <div className="row push">
          <Search name="starts" label="Name starts with" resets="cursor" exact />
          <Segments
            label="Show"
            value={show}
            options={{ latest: "Latest", versions: "All versions" }}
            onChange={(choice) => setParameters({ show: choice === "latest" ? "" : choice, cursor: "" })}
          />
        </div>
      </header>
      <Loaded query={page}>
        {({ next_cursor: next }) => (
          <>
            <Table label="Objects" columns={columns} rows={rows} rowKey={({ id }) => id} empty={empty} />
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
      <SelectionBar selection={selection}>
        <SelectedActions {...place} items={selection.items} />
      </SelectionBar>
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

interface Place {
  bucket: string;
  /** The bucket, once it is read. */
  info: Schemas["S3Bucket"] | undefined;
  versions: boolean;
  onDone: (items: Entry[]) => void;
}

const LOADING = "The bucket is still loading.";

function Actions({ entry, info, ...place }: Place & { entry: Entry }) {
  const [subject, { name, kind }] = [{ bucket: place.bucket, entry }, entry];
  const deletion =
    info &&
    (kind === "folder" ? (
      <DeleteEntries {...place} bucket={info} items={[entry]} />
    ) : (
      <DeleteObject bucket={info} entry={entry} />
    ));
  return (
    <>
      {kind === "object" && (
        <>
          <Action needs="admin" label={`Details of ${name}`} dialog={<ObjectDetails {...subject} />}>
            Details
          </Action>
          <Action needs="admin" label={`Share ${name}`} dialog={<ShareObject {...subject} />}>
            Share
          </Action>
        </>
      )}
      {place.versions && (kind === "folder" || (kind === "delete_marker" && entry.latest)) && (
        <Action needs="admin" label={`Restore ${name}`} dialog={<Undelete {...subject} />}>
          Restore
        </Action>
      )}
      {place.versions && kind === "object" && !entry.latest && (
        <Action needs="admin" label={`Restore ${name}`} dialog={<RestoreVersion {...subject} />}>
          Restore
        </Action>
      )}
      {kind !== "delete_marker" && (
        <Button label={`Download ${name}`} blocked={THROUGH_MANAGER} onClick={() => void download(subject)}>
          Download
        </Button>
      )}
      <Action needs="admin" danger label={`Delete ${name}`} blocked={!info && LOADING} dialog={deletion}>
        Delete
      </Action>
    </>
  );
}

function SelectedActions({ items, info, ...place }: Place & { items: Entry[] }) {
  const readable = items.filter(({ kind }) => kind !== "delete_marker");
  const downloadAll = async () => {
    for (const entry of readable) await download({ bucket: place.bucket, entry });
  };
  return (
    <>
      <Button
        label="Download selected"
        blocked={
          THROUGH_MANAGER ||
          (readable.length === 0 && "A delete marker has no content.") ||
          (readable.length > DOWNLOADS_MAX && `Download at most ${DOWNLOADS_MAX} at a time, or their folder.`)
        }
        onClick={() => void downloadAll()}
      >
        Download
      </Button>
      <Action
        needs="admin"
        danger
        label="Delete selected"
        blocked={!info && LOADING}
        dialog={info && <DeleteEntries {...place} bucket={info} items={items} />}
      >
        Delete
      </Action>
    </>
  );
}
