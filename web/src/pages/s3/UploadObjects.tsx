// Uploading files into a bucket, one after the other.

import { useId, useState } from "react";
import { messageOf } from "../../api/client";
import { send, urlOf } from "../../api/transfer";
import { cairn } from "../../lib/command";
import { bytes, plural } from "../../lib/format";
import { Button } from "../../ui/Button";
import { ActionDialog } from "../../ui/dialogs";
import { Meter } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";

/** A browser reads no answer until it has sent the whole file, so a larger one is announced first. */
const UNCHECKED_SIZE_MAX = 1 << 20;
const COMMANDS_MAX = 3;

interface Progress {
  name: string;
  sent: number;
  total: number;
  stop: () => void;
}

export function UploadObjects({ bucket, folder: initial }: { bucket: string; folder: string }) {
  const id = useId();
  const [files, setFiles] = useState<File[]>([]);
  const [done, setDone] = useState(0);
  const [progress, setProgress] = useState<Progress>();
  const [folder, overwrite] = [useField(initial), useField(false)];
  const keyOf = (name: string) => folder.value + (/(^|\/)$/.test(folder.value) ? "" : "/") + name;
  const sizeOf = (some: File[]) => some.reduce((sum, file) => sum + file.size, 0);

  const upload = async (file: File, before: number, control: AbortController) => {
    const path = `/s3/buckets/${encodeURIComponent(bucket)}/object`;
    const query = { key: keyOf(file.name), media_type: file.type, overwrite: overwrite.value };
    const report = (sent: number) =>
      setProgress({ name: file.name, sent: before + sent, total: sizeOf(files), stop: () => control.abort() });
    report(0);
    if (file.size > UNCHECKED_SIZE_MAX) {
      await send("PUT", urlOf(path, { ...query, dry_run_size: file.size }), new Blob(), control.signal);
    }
    await send("PUT", urlOf(path, query), file, control.signal, report);
  };
  const run = async () => {
    const [control, askBeforeLeaving] = [new AbortController(), (event: Event) => event.preventDefault()];
    addEventListener("beforeunload", askBeforeLeaving);
    try {
      // After a failure it goes on with the file that failed.
      for (const [index, file] of [...files.entries()].slice(done)) {
        await upload(file, sizeOf(files.slice(0, index)), control).catch((error: unknown) => {
          throw new Error(`File “${file.name}”: ${messageOf(error)} ${index} of ${files.length} are uploaded.`);
        });
        setDone(index + 1);
      }
      return `Uploaded ${plural(files.length, "file")}.`;
    } finally {
      removeEventListener("beforeunload", askBeforeLeaving);
      setProgress(undefined);
    }
  };
  const choose = (chosen: FileList | null) => {
    setFiles([...(chosen ?? [])]);
    setDone(0);
  };
  const command = ({ name, type }: Pick<File, "name" | "type">) =>
    cairn("s3 object upload", [bucket, keyOf(name), name], { "content-type": type, overwrite: overwrite.value });
  return (
    <ActionDialog
      title={`Upload to ${bucket}`}
      submit="Upload"
      blocked={files.length === 0 && "Choose files."}
      command={(files.length > 0 ? files.slice(0, COMMANDS_MAX) : [{ name: "FILE", type: "" }]).map(command).join("\n")}
      run={run}
    >
      {progress && (
        <div>
          <Meter label="Upload" value={progress.sent} total={progress.total} progress />
          <div className="row">
            <span className="muted upload-note">
              <bdi>{progress.name}</bdi>: {bytes(progress.sent)} of {bytes(progress.total)}. Keep this tab open.
            </span>
            <span className="push">
              <Button onClick={progress.stop}>Stop the upload</Button>
            </span>
          </div>
        </div>
      )}
      <fieldset className="stack plain" disabled={progress !== undefined}>
        <div className="field">
          <label htmlFor={id}>Files</label>
          <input id={id} type="file" multiple onChange={(event) => choose(event.target.files)} />
        </div>
        <TextField
          label="Folder"
          placeholder="The top of the bucket"
          hint="A new folder appears with its first object."
          {...folder}
        />
        <Checkbox label="Replace objects with the same name" {...overwrite} />
      </fieldset>
    </ActionDialog>
  );
}
