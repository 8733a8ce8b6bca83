// The dialogs that take and delete a snapshot of a directory, and that restore from one.

import { type Schemas, api, call } from "../../api/client";
import { route, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { count } from "../../lib/format";
import { ActionDialog } from "../../ui/dialogs";
import { Notice } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";

export type Snapshot = Schemas["DirectorySnapshot"];

export const INEXACT = "This snapshot came back with a recovery of the metadata, so its files may have later content.";

/** The text of a path that is given in hexadecimal. Bytes that are not UTF-8 become U+FFFD. */
export function textOf(hex: string): string {
  const bytes = Uint8Array.from(hex.match(/../g) ?? [], (digits: string) => parseInt(digits, 16));
  return new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);
}

const seenSnapshot = (snapshot: Snapshot) =>
  seenAt(route`/directory-snapshots?path=${snapshot.path}`, snapshot, "id", "name");

const paramsOf = ({ name, path }: Snapshot) => ({ path: { name }, query: { path } });

export function TakeSnapshot({ path: initial }: { path: string }) {
  const [directory, name] = [useField(initial), useField("")];
  const body = { path: directory.value, name: name.value };
  return (
    <ActionDialog
      title="Take a snapshot of a directory"
      submit="Take"
      blocked={
        (!body.path.startsWith("/") && "Enter a path that begins with a slash.") ||
        (body.name === "" && "Enter a name.")
      }
      command={cairn("directory snapshot create", [body.path || "PATH", body.name || "NAME"])}
      run={async () => {
        const snapshot = await call(api.POST("/directory-snapshots", { body }));
        return `Took the snapshot ${snapshot.name} of ${snapshot.path}.`;
      }}
    >
      <p>
        It keeps the directory and everything below it as of one instant, and copies nothing. The first snapshot of a
        directory waits until its files are counted.
      </p>
      <TextField label="Directory" hint="From the root of the cluster." {...directory} />
      <TextField label="Name" placeholder="monday" {...name} />
    </ActionDialog>
  );
}

export function DeleteSnapshot({ snapshot }: { snapshot: Snapshot }) {
  const { path, name } = snapshot;
  return (
    <ActionDialog
      title={`Delete the snapshot ${name} of ${path}`}
      submit="Delete"
      loses="The files and versions that only this snapshot has cannot be restored afterwards."
      command={cairn("directory snapshot delete", [path, name])}
      seen={seenSnapshot(snapshot)}
      run={async (headers) => {
        await call(api.DELETE("/directory-snapshots/{name}", { params: paramsOf(snapshot), headers }));
        return `Deleted the snapshot ${name} of ${path}.`;
      }}
    />
  );
}

interface RestoreProps {
  snapshot: Snapshot;
  /** The path within the snapshot, in hexadecimal. Empty for the whole snapshot. */
  fileHex: string;
  isDirectory: boolean;
}

interface Source extends Omit<RestoreProps, "snapshot"> {
  /** The directory of the snapshot or the backup. */
  root: string;
  /** The path that is proposed for all of it. */
  whole: string;
}

/** The fields that say where a file or a directory is restored. */
export function useDestination({ root, fileHex, isDirectory, whole }: Source) {
  const file = textOf(fileHex);
  const former = file ? `${root.replace(/\/$/, "")}/${file}` : root;
  const [target, overwrite] = [useField(file ? former : whole), useField(false)];
  return {
    former,
    operand: file.includes("\ufffd") ? "FILE" : file,
    // Without `to` the server uses the bytes of the old path, which its text may not have.
    to: target.value === former ? undefined : target.value,
    overwrite: overwrite.value,
    problem: !target.value.startsWith("/") && "Enter a path that begins with a slash.",
    loses: overwrite.value && "A file that has this path now is replaced.",
    fields: (
      <>
        <TextField
          label="Restore to"
          hint={isDirectory ? "From the root of the cluster. It must not exist." : "From the root of the cluster."}
          {...target}
        />
        {!isDirectory && <Checkbox label="Overwrite a file that has this path" {...overwrite} />}
      </>
    ),
  };
}

export function Restore({ snapshot, fileHex, isDirectory }: RestoreProps) {
  const whole = `${snapshot.path.replace(/\/$/, "")}/restored-${snapshot.name}`;
  const place = useDestination({ root: snapshot.path, fileHex, isDirectory, whole });
  const { former, operand, to, overwrite } = place;
  const operands = [snapshot.path, snapshot.name, ...(operand ? [operand] : [])];
  return (
    <ActionDialog
      title={`Restore ${former}`}
      submit="Restore"
      blocked={place.problem}
      loses={place.loses}
      command={cairn("directory snapshot restore", operands, { to, overwrite })}
      seen={seenSnapshot(snapshot)}
      run={async (headers) => {
        const request = { params: paramsOf(snapshot), body: { file_hex: fileHex, to, overwrite } };
        const done = await call(api.POST("/directory-snapshots/{name}/restore", { ...request, headers }));
        return `Restored ${done.path}${done.restored > 1 ? ` with ${count(done.restored - 1)} entries` : ""}.`;
      }}
    >
      <p>
        {`It comes back as it was in the snapshot ${snapshot.name}. No data is copied.`}
        {isDirectory && " A long restore is listed under Jobs, and goes on if you close this dialog."}
      </p>
      {snapshot.inexact && <Notice tone="warn">{INEXACT}</Notice>}
      {place.fields}
    </ActionDialog>
  );
}
