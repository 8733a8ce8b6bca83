// Dialogs that restore or verify several backups of a target.

import { type Schemas, api, call } from "../../api/client";
import { started } from "../../api/jobs";
import { cairn } from "../../lib/command";
import { parseList, plural } from "../../lib/format";
import { ActionDialog, reportWarnings } from "../../ui/dialogs";
import { Fields, TextField, useField } from "../../ui/fields";

const TIME = /^\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d)?)?$/;

/** Returns a sentence for a toast, or shows in a dialog what the restore leaves out. */
export function reportRestore({ jobs, skipped, warnings }: Schemas["Restoring"]) {
  if (skipped.length + warnings.length === 0) return started(jobs, "restore");
  const result = `Started ${plural(jobs.length, "restore")}.`;
  return reportWarnings("Not everything is restored", [...skipped, ...warnings], result);
}

export function RestoreGroup({ target }: { target: string }) {
  const tagged = useField("");
  const suffix = useField("");
  const cluster = useField("");
  const before = useField("");
  const time = before.value.trim().replace(" ", "T");
  const beforeMs = TIME.test(time) ? Date.parse(time.includes("T") ? `${time}Z` : time) : NaN;
  const timeError = time !== "" && Number.isNaN(beforeMs) && "Enter a time such as 2026-12-29 14:30.";
  const body = {
    tags: parseList(tagged.value),
    suffix: suffix.value || undefined,
    cluster: cluster.value || undefined,
    before_ns: time ? beforeMs * 1e6 : undefined,
  };
  const options = { tag: body.tags, target, suffix: suffix.value, "from-cluster": cluster.value, before: time };
  return (
    <ActionDialog
      title="Restore the volumes with a tag"
      submit="Restore"
      blocked={body.tags.length === 0 ? "Enter a tag." : timeError}
      command={cairn("backup restore", [], options)}
      run={async () => {
        const params = { path: { name: target } };
        const begun = await call(api.POST("/backup-targets/{name}/restore", { params, body }));
        return reportRestore(begun);
      }}
    >
      <p>They come from the newest moment of which all have a backup. No existing volume is changed.</p>
      <Fields>
        <TextField label="Tags" placeholder="vm=web" {...tagged} />
        <TextField label="Suffix" placeholder="-copy" hint="For copies beside the originals." {...suffix} />
      </Fields>
      <Fields>
        <TextField label="Made by cluster" placeholder="Any" {...cluster} />
        <TextField label="Before (UTC)" placeholder="Now" error={timeError} {...before} />
      </Fields>
    </ActionDialog>
  );
}

export function VerifyAll({ target }: { target: string }) {
  return (
    <ActionDialog
      title={`Verify the backups on ${target}`}
      submit="Verify"
      command={cairn("backup verify", [], { all: true, target })}
      run={async () => {
        const request = { params: { path: { name: target } }, body: { all: true } };
        const { jobs } = await call(api.POST("/backup-targets/{name}/verify", request));
        return `${started(jobs, "verification")} An alert reports any damage.`;
      }}
    >
      <p>The newest backup of every volume, directory and bucket is read from the target and checked.</p>
    </ActionDialog>
  );
}
