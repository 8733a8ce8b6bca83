// Importing a volume from an image by upload, and downloading a volume as an image.

import { useId, useState } from "react";
import { api, call } from "../../api/client";
import { managedCluster } from "../../api/manager";
import { useKeys, useTemplates, volumeUrl } from "../../api/queries";
import { type Parameters, send, urlOf } from "../../api/transfer";
import { cairn } from "../../lib/command";
import { bytes, withWarnings } from "../../lib/format";
import { navigate } from "../../lib/root";
import { Button } from "../../ui/Button";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Meter } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { type Volume, at } from "./dialogs";
import { parseTags, tagText, useSettings } from "./settings";

type Format = "raw" | "qcow2";

const THROUGH_MANAGER = managedCluster !== null && "Images do not pass through a manager. Use the cluster’s console.";
/** The server tells the format and checks the header from this many bytes. */
const HEAD_SIZE = 512;

export function ImportAction() {
  return (
    <Action needs="operator" blocked={THROUGH_MANAGER} dialog={<ImportVolume />}>
      Import image
    </Action>
  );
}

export function ExportAction(props: { volume: Volume; snapshots: string[] }) {
  return (
    <Action needs="operator" blocked={THROUGH_MANAGER} dialog={<ExportVolume {...props} />}>
      Download image
    </Action>
  );
}

interface Upload {
  sent: number;
  stop: () => void;
}

function post<T>(parameters: Parameters, image: Blob, onProgress?: (upload: Upload) => void): Promise<T> {
  const control = new AbortController();
  const stop = () => control.abort("The upload was stopped, and no volume was created.");
  const report = (sent: number) => onProgress?.({ sent, stop });
  report(0);
  return send("POST", urlOf("/volume-imports", parameters), image, control.signal, report);
}

function askBeforeLeaving(event: Event): void {
  event.preventDefault();
}

function ImportVolume() {
  const fileId = useId();
  const [file, setFile] = useState<File>();
  const [upload, setUpload] = useState<Upload>();
  const [name, template, tagsText, key] = [useField(""), useField(""), useField(""), useField("")];
  const format = useField<Format | "">("");
  const force = useField(false);
  const settings = useSettings();
  const [templates, keys] = [useTemplates().data ?? [], useKeys().data ?? []];
  const tag = Object.entries(parseTags(tagsText.value)).map(tagText);

  const choose = (chosen?: File) => {
    if (name.value === "" || name.value === (file && stemOf(file))) name.onChange(chosen ? stemOf(chosen) : "");
    format.onChange(/\.qcow2$/i.test(chosen?.name ?? "") ? "qcow2" : "");
    setFile(chosen);
  };
  const run = async () => {
    if (!file) return;
    const own = { name: name.value, format: format.value, encryption_key: key.value, template: template.value, tag };
    const qos = JSON.stringify(settings.changes.qos);
    const parameters = { ...own, ...settings.changes, qos, file_name: file.name, force: force.value || undefined };
    // A browser reads no answer until it has sent the whole file.
    await post({ ...parameters, dry_run: true }, file.slice(0, HEAD_SIZE));
    const [page, ask] = [location.href, askBeforeLeaving.bind(null)];
    addEventListener("beforeunload", ask);
    try {
      const volume = await post<Volume>(parameters, file, setUpload);
      if (location.href === page) navigate(volumeUrl(volume.id));
      return withWarnings(`Imported volume ${volume.name}.`, volume);
    } finally {
      removeEventListener("beforeunload", ask);
      setUpload(undefined);
    }
  };
  const options = { format: format.value, encrypt: key.value, template: template.value, ...settings.options, tag };
  return (
    <ActionDialog
      title="Import an image"
      submit="Import"
      blocked={!file ? "Choose a file." : name.value === "" ? "Enter a name." : settings.problem}
      command={cairn("volume import", [file?.name ?? "FILE", name.value || "NAME"], { ...options, force: force.value })}
      run={run}
    >
      {upload && file ? (
        <UploadProgress file={file} {...upload} />
      ) : (
        <p>Creates a volume from a raw or qcow2 image. Zeros take no space.</p>
      )}
      <fieldset className="stack plain" disabled={upload !== undefined}>
        <div className="field">
          <label htmlFor={fileId}>Image file</label>
          <input id={fileId} type="file" onChange={(event) => choose(event.target.files?.[0])} />
        </div>
        <Fields>
          <TextField label="Name" {...name} />
          <SelectField<Format | ""> label="Format" options={[["", "Detect"], "qcow2", "raw"]} {...format} />
        </Fields>
        <Checkbox label="Also if it is not a whole disk" {...force} />
        <Fields>
          <TextField label="Tags" placeholder="env=prod, team=db" {...tagsText} />
          {templates.length > 0 && (
            <SelectField label="Template" options={[["", "None"], ...templates.map((it) => it.name)]} {...template} />
          )}
          {keys.length > 0 && (
            <SelectField
              label="Encryption key"
              options={[["", "As the root directory"], ["none", "None"], ...keys.map((it) => it.name)]}
              {...key}
            />
          )}
        </Fields>
        <details>
          <summary>Placement and limits</summary>
          <div className="stack">
            {settings.placementFields}
            {settings.limitFields}
          </div>
        </details>
      </fieldset>
    </ActionDialog>
  );
}

function stemOf(file: File): string {
  return file.name.replace(/\.(qcow2|raw|img|iso)$/i, "");
}

function UploadProgress({ file, sent, stop }: Upload & { file: File }) {
  const isSent = sent >= file.size;
  return (
    <div>
      <Meter label="Upload" value={sent} total={file.size} progress />
      <div className="row">
        <span className="muted">
          {isSent ? "Uploaded. Writing the volume…" : `${bytes(sent)} of ${bytes(file.size)}. Keep this tab open.`}
        </span>
        {!isSent && (
          <span className="push">
            <Button onClick={stop}>Stop the upload</Button>
          </span>
        )}
      </div>
    </div>
  );
}

function ExportVolume({ volume, snapshots }: { volume: Volume; snapshots: string[] }) {
  const [snapshot, format] = [useField(""), useField<Format>("qcow2")];
  const source = snapshot.value ? `${volume.name}@${snapshot.value}` : volume.name;
  const fileName = `${source}.${format.value}`;
  const run = async () => {
    const query = { format: format.value, snapshot: snapshot.value || undefined };
    // A browser does not say why a download was refused.
    await call(
      api.GET("/volumes/{volume}/export", { params: { ...at(volume).params, query: { ...query, dry_run: true } } }),
    );
    const href = urlOf(`/volumes/${volume.id}/export`, query);
    Object.assign(document.createElement("a"), { href, download: fileName }).click();
    return `The browser is downloading ${fileName}.`;
  };
  return (
    <ActionDialog
      title={`Download an image of ${volume.name}`}
      submit="Download"
      command={cairn("volume export", [source, fileName])}
      run={run}
    >
      <p>
        The image has the content of one instant, also while the volume is in use.
        {volume.encryption_key && " It is not encrypted."}
      </p>
      <Fields>
        <SelectField label="Content" options={[["", "As it is now"], ...snapshots]} {...snapshot} />
        <SelectField<Format>
          label="Format"
          options={["qcow2", "raw"]}
          hint={format.value === "raw" ? "The whole disk, with its zeros" : "Only the data"}
          {...format}
        />
      </Fields>
    </ActionDialog>
  );
}
