// Downloading, sharing and deleting an object.

import { type Schemas, api, call, messageOf } from "../../api/client";
import { urlOf } from "../../api/transfer";
import { cairn } from "../../lib/command";
import { dateTime } from "../../lib/format";
import { ActionDialog, Dialog, openDialog, toast } from "../../ui/dialogs";
import { Copyable } from "../../ui/display";
import { Fields, SelectField, TextField, useField } from "../../ui/fields";
import { parseInterval } from "../protection/shared";

interface Subject {
  bucket: string;
  entry: Schemas["S3Object"];
}

const LIFETIMES = Object.entries({ "15m": "15 minutes", "1h": "1 hour", "1d": "1 day", "7d": "7 days" });

function paramsOf({ bucket, entry: { key, version } }: Subject) {
  return { path: { name: bucket }, query: { key, version: version ?? undefined } };
}

export async function download(subject: Subject): Promise<void> {
  const { path, query } = paramsOf(subject);
  try {
    // A browser does not say why a download was refused.
    await call(api.GET("/s3/buckets/{name}/object", { params: { path, query: { ...query, dry_run: true } } }));
    const href = urlOf(`/s3/buckets/${encodeURIComponent(path.name)}/object`, query);
    Object.assign(document.createElement("a"), { href, download: "" }).click();
  } catch (error) {
    toast(`The download failed. ${messageOf(error)}`);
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

export function DeleteObject({ isVersioned, ...subject }: Subject & { isVersioned: boolean }) {
  const { key, version, kind, latest } = subject.entry;
  const isMarker = kind === "delete_marker";
  const isKept = isMarker || (isVersioned && !version);
  return (
    <ActionDialog
      title={`Delete ${isMarker ? "the marker of " : version ? "a version of " : ""}${key}`}
      submit="Delete"
      loses={!isKept && `${version ? `Version ${version}` : "The object"} is lost for good.`}
      command={cairn("s3 object delete", [subject.bucket, key], { "version-id": version })}
      run={async () => {
        await call(api.DELETE("/s3/buckets/{name}/object", { params: paramsOf(subject) }));
        return `Deleted ${version ? "a version of " : ""}${key}.`;
      }}
    >
      {isMarker && <p>{latest ? "The version before it becomes the latest again." : "No content is deleted."}</p>}
      {isKept && !isMarker && <p>It gets a delete marker. Its versions stay under “All versions”.</p>}
    </ActionDialog>
  );
}
