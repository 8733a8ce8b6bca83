// Bringing back an old version, or a deleted object or folder, of a bucket that keeps versions.

import { api, call } from "../../api/client";
import { cairn } from "../../lib/command";
import { plural } from "../../lib/format";
import { ActionDialog } from "../../ui/dialogs";
import type { Subject } from "./objectActions";

export function Undelete({ bucket, entry: { key, kind } }: Subject) {
  const recursive = kind === "folder";
  const params = { path: { name: bucket }, query: { key, recursive } };
  return (
    <ActionDialog
      title={`Restore ${key}`}
      submit="Restore"
      command={cairn("s3 object undelete", [bucket, key], { recursive })}
      run={async () => {
        const { objects } = await call(api.POST("/s3/buckets/{name}/undelete", { params }));
        return `Restored ${plural(objects, "deleted object")}.`;
      }}
    >
      <p>
        This removes the delete markers of {recursive ? "all deleted objects in the folder" : "the object"}. No content
        is deleted.
      </p>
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
