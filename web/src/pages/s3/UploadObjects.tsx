// Uploading files and directories into a bucket, one after the other.

import { useId, useState } from "react";
import { messageOf } from "../../api/client";
import { send, urlOf } from "../../api/transfer";
import { cairn } from "../../lib/command";
import { bytes, plural } from "../../lib/format";
import { Button } from "../../ui/Button";
import { ActionDialog } from "../../ui/dialogs";
import { Meter } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import type { Chosen } from "./dropping";

/** A browser reads no answer until it has sent the whole file, so a larger one is announced first. */
const UNCHECKED_SIZE_MAX = 1 << 20;
const COMMANDS_MAX = 3;

interface Progress {
  name: string;
  sent: number;
  total: number;
  stop: () => void;
}

interface Props {
  bucket: string;
  folder: string;
  dropped?: Chosen[];
}

export function UploadObjects({ bucket, folder: initial, dropped = [] }: Props) {
  const id = useId();
  const [files, setFiles] = useState(dropped);
  const [done, setDone] = useState(0);
  const [progress, setProgress] = useState<Progress>();
  const [folder, overwrite] = [useField(initial), useField(false)];
  const keyOf = (name: string) => folder.value + (/(^|\/)$/.test(folder.value) ? "" : "/") + name;
  const total = files.reduce((sum, { file }) => sum + file.size, 0);

  const upload = async ({ file, path: name }: Chosen, before: number, control: AbortController) => {
    const path = `/s3/buckets/${encodeURIComponent(bucket)}/object`;
    const query = { key: keyOf(name), media_type: file.type, overwrite: overwrite.value };
    const report = (sent: number) => setProgress({ name, sent: before + sent, total, stop: () => control.abort() });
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
      let before = 0;
      for (const [index, chosen] of files.entries()) {
        if (index >= done) {
          await upload(chosen, before, control).catch((error: unknown) => {
            throw new Error(`File “${chosen.path}”: ${messageOf(error)} ${index} of ${files.length} are uploaded.`);
          });
          setDone(index + 1);
        }
        before += chosen.file.size;
      }
      return `Uploaded ${plural(files.length, "file")}.`;
    } finally {
      removeEventListener("beforeunload", askBeforeLeaving);
      setProgress(undefined);
    }
  };
  const choose = (chosen: FileList | null) => {
    setFiles([...(chosen ?? [])].map((file) => ({ file, path: file.webkitRelativePath || file.name })));
    setDone(0);
  };
  const command = (name: string, options: Parameters<typeof cairn>[2] = {}) =>
    cairn("s3 object upload", [bucket, keyOf(name), name], { ...options, overwrite: overwrite.value });
  // The files of a directory share one command.
  const commands = new Map<string, string>();
  for (const { file, path } of files) {
    const [top = ""] = path.split("/");
    if (commands.size === COMMANDS_MAX) break;
    if (commands.has(top)) continue;
    commands.set(top, command(top, top === path ? { "content-type": file.type } : { recursive: true }));
  }
  return (
    <ActionDialog
      title={`Upload to ${bucket}`}
      submit="Upload"
      blocked={files.length === 0 && "Choose files."}
      command={[...commands.values()].join("\n") || command("FILE")}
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
        <div className="field">
          <label htmlFor={`${id}-directory`}>Or a whole directory</label>
          <input
            id={`${id}-directory`}
            type="file"
            ref={(input) => {
              if (input) input.webkitdirectory = true;
            }}
            onChange={(event) => choose(event.target.files)}
          />
        </div>
        {files.length > 0 && (
          <p role="status">
            To upload: {plural(files.length, "file")} of {bytes(total)}.
          </p>
        )}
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
