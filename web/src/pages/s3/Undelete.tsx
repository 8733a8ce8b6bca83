// Bringing back an old version, or a deleted object or folder, of a bucket that keeps versions.

import { type Schemas, api, call, largePage, messageOf } from "../../api/client";
import { inTurn, reread, route, seenAt, useOnce } from "../../api/seen";
import { cairn } from "../../lib/command";
import { plural } from "../../lib/format";
import { ActionDialog } from "../../ui/dialogs";
import { Skeleton } from "../../ui/layout";
import type { Subject } from "./objectActions";

type Version = Schemas["S3Object"];

/** The delete markers that hide an object. `versions` has the newest of each key first. */
function hidingMarkers(versions: Version[]): Version[] {
  const hiding: Version[] = [];
  let markers: Version[] = [];
  for (const version of versions) {
    if (version.latest) markers = [];
    if (version.kind !== "delete_marker") hiding.push(...markers.splice(0));
    else if (version.latest || markers.length > 0) markers.push(version);
  }
  return hiding;
}

export function Undelete({ bucket, entry: { key: prefix, kind } }: Subject) {
  const path = { name: bucket };
  const query = { prefix, recursive: kind === "folder", versions: true };
  const { data, error } = useOnce(() =>
    largePage((page) => api.GET("/s3/buckets/{name}/objects", { params: { path, query: { ...query, ...page } } })),
  );
  const markers = hidingMarkers(data?.items.filter(({ key }) => kind === "folder" || key === prefix) ?? []);
  const objects = plural(markers.filter(({ latest }) => latest).length, "deleted object");
  const commands = markers.map(({ key, version }) =>
    cairn("s3 object delete", [bucket, key], { "version-id": version }),
  );
  const remove = async (marker: Version) => {
    const { key, version } = marker;
    if (!version) throw new Error(`The delete marker of ${key} has no version.`);
    // While versioning is suspended, an upload takes the place and the id of such a marker.
    const versions = route`/s3/buckets/${bucket}/objects?versions=true&prefix=${key}`;
    const headers = version === "null" ? await reread(seenAt(versions, marker, "key", "version", "kind")) : {};
    const params = { path, query: { key, version, etag: "*" } };
    return call(api.DELETE("/s3/buckets/{name}/object", { params, headers }));
  };
  return (
    <ActionDialog
      title={`Restore ${prefix}`}
      submit="Restore"
      blocked={
        (error !== undefined && messageOf(error)) ||
        (!data && "The versions are still loading.") ||
        (kind === "folder" && data?.next_cursor && "It has too many versions. Restore its folders one by one.") ||
        (markers.length === 0 && "No deleted object has a version to restore.")
      }
      command={commands.join("\n") || cairn("s3 object delete", [bucket, "KEY"], { "version-id": "MARKER" })}
      run={async () => {
        await inTurn(markers, remove);
        return `Restored ${objects}.`;
      }}
    >
      {data ? <p>{`This removes the delete markers of ${objects}. No content is deleted.`}</p> : !error && <Skeleton />}
    </ActionDialog>
  );
}

export function RestoreVersion({ bucket, entry: { key, version } }: Subject) {
  const params = { path: { name: bucket }, query: { key, version: version ?? "null" } };
  return (
    <ActionDialog
      title={`Restore ${key}`}
      submit="Restore"
      command={cairn("s3 object restore", [bucket, key], { "version-id": params.query.version })}
      run={async () => {
        await call(api.POST("/s3/buckets/{name}/object-restores", { params }));
        return `Restored ${key}.`;
      }}
    >
      <p>A copy of this version becomes the latest. All versions stay.</p>
    </ActionDialog>
  );
}
