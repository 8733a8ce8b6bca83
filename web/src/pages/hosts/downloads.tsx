// The buttons that download the support bundle and the metadata.

import { api, call } from "../../api/client";
import { managedCluster } from "../../api/manager";
import { cairn } from "../../lib/command";
import { bytes } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Notice } from "../../ui/display";

export const THROUGH_MANAGER =
  managedCluster !== null && "Downloads do not pass through a manager. Use the cluster’s console.";
/** How long the browser may take to begin to save a file. */
const SAVE_MS = 60_000;

function download(path: "/support-bundle" | "/metadata-backup"): Promise<string> {
  // Its own `fetch` has no time limit.
  return save(api.GET(path, { parseAs: "blob", fetch: (request) => fetch(request) }));
}

/** Reads the file first, because a browser does not say why a link was refused. */
export async function save(request: Promise<{ data?: Blob; error?: unknown; response: Response }>): Promise<string> {
  const file = await call(request);
  const name = /filename="([^"]+)"/.exec((await request).response.headers.get("content-disposition") ?? "")?.[1];
  const href = URL.createObjectURL(file);
  Object.assign(document.createElement("a"), { href, download: name ?? "" }).click();
  setTimeout(() => URL.revokeObjectURL(href), SAVE_MS);
  return `Downloaded ${name} (${bytes(file.size)}).`;
}

export function SupportBundleAction() {
  const dialog = (
    <ActionDialog
      title="Download a support bundle"
      submit="Download"
      command={cairn("make-report")}
      run={() => download("/support-bundle")}
    >
      <p>It has no keys and no user data, but it names hosts, addresses, volumes and some files.</p>
      <p>Collecting it can take a minute.</p>
    </ActionDialog>
  );
  return (
    <Action needs="admin" blocked={THROUGH_MANAGER} dialog={dialog}>
      Download support bundle
    </Action>
  );
}

export function MetadataBackupAction() {
  const dialog = (
    <ActionDialog
      title="Download a backup of the metadata"
      submit="Download"
      command={cairn("metadata backup", ["FILE"])}
      run={() => download("/metadata-backup")}
    >
      <p>
        With this file, <code>cairn metadata recover</code> brings the cluster back if all metadata servers are lost.
      </p>
      <Notice tone="warn">
        It has the names of all files and the stored secrets of services, such as S3 keys. Keep it in a safe place.
      </Notice>
    </ActionDialog>
  );
  return (
    <Action needs="admin" blocked={THROUGH_MANAGER} dialog={dialog}>
      Download metadata backup
    </Action>
  );
}
