// Downloading and sharing an object, and downloading a folder.

import { type Schemas, api, call, messageOf } from "../../api/client";
import { urlOf } from "../../api/transfer";
import { cairn } from "../../lib/command";
import { dateTime } from "../../lib/format";
import { ActionDialog, Dialog, openDialog, toast } from "../../ui/dialogs";
import { Copyable } from "../../ui/display";
import { Fields, SelectField, TextField, useField } from "../../ui/fields";
import { parseInterval } from "../protection/shared";

export interface Subject {
  bucket: string;
  entry: Schemas["S3Object"];
}

const LIFETIMES = Object.entries({ "15m": "15 minutes", "1h": "1 hour", "1d": "1 day", "7d": "7 days" });

export function paramsOf({ bucket, entry: { key, version } }: Subject) {
  return { path: { name: bucket }, query: { key, version: version ?? undefined } };
}

/** A folder comes as a tar archive. */
export async function download(subject: Subject): Promise<void> {
  const { path, query } = paramsOf(subject);
  const [bucket, prefix] = [`/s3/buckets/${encodeURIComponent(path.name)}`, query.key];
  const isFolder = subject.entry.kind === "folder";
  try {
    // A browser does not say why a download was refused.
    await (isFolder
      ? call(api.GET("/s3/buckets/{name}/archive", { params: { path, query: { prefix, dry_run: true } } }))
      : call(api.GET("/s3/buckets/{name}/object", { params: { path, query: { ...query, dry_run: true } } })));
    const href = isFolder ? urlOf(`${bucket}/archive`, { prefix }) : urlOf(`${bucket}/object`, query);
    Object.assign(document.createElement("a"), { href, download: "" }).click();
  } catch (error) {
    toast(`The download of ${query.key} failed. ${messageOf(error)}`);
  }
}

export function ShareObject(subject: Subject) {
  const { key, version } = subject.entry;
  const [lifetime, endpoint] = [useField("1d"), useField("")];
  const body = { expires_in_seconds: parseInterval(lifetime.value) ?? 0, endpoint: endpoint.value.trim() || undefined };
  const run = async () => {
    const link = await call(api.POST("/s3/buckets/{name}/links", { params: paramsOf(subject), body }));
    openDialog(
      <Dialog title={`Link to ${key}`}>
        <p>
          Anyone who has it can download the object until {dateTime(link.expires)}. To end it sooner, revoke the key{" "}
          <code>{link.access_key}</code> of the bucket’s owner.
        </p>
        <div role="group" aria-label="Link">
          <Copyable text={link.url} />
        </div>
      </Dialog>,
    );
    return undefined;
  };
  const options = { "version-id": version, "expires-in": lifetime.value, endpoint: body.endpoint };
  return (
    <ActionDialog
      title={`Share ${key}`}
      submit="Create link"
      command={cairn("s3 object share", [subject.bucket, key], options)}
      run={run}
    >
      <p>
        The link needs no login. It leads to{" "}
        {version ? "this version" : "the latest version at the time of the download"}.
      </p>
      <Fields>
        <SelectField label="Expires after" options={LIFETIMES} {...lifetime} />
        <TextField
          label="Gateway URL"
          placeholder="https://s3.example.com"
          hint="The default is the address of a gateway."
          {...endpoint}
        />
      </Fields>
    </ActionDialog>
  );
}
