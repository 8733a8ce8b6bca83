// The dialogs that restore a directory or a bucket from a backup, whole or in part.

import { type Schemas, api, call } from "../../api/client";
import { type Precondition, route, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { ActionDialog } from "../../ui/dialogs";
import { Checkbox, Fields, TextField, useField } from "../../ui/fields";
import { useDestination } from "../files/snapshotDialogs";
import { reportRestore } from "./several";

export interface Subject {
  target: string;
  backup: Schemas["Backup"];
}

const SALVAGE = "If it is damaged, restore the rest and list the losses in the job";

export const seenBackup = ({ target, backup }: Subject) =>
  seenAt(route`/backup-targets/${target}/backups/${backup.id}`, backup, "id", "own", "protected");

async function restore({ target, backup }: Subject, fields: Schemas["NewRestore"], headers: Precondition) {
  const [params, body] = [{ path: { name: target } }, { ...fields, backups: [backup.id] }];
  const begun = await call(api.POST("/backup-targets/{name}/restore", { params, body, headers }));
  return reportRestore(begun);
}

interface FilesProps extends Subject {
  /** The path within the backup, in hexadecimal. Empty for the whole backup. */
  pathHex?: string;
  isDirectory?: boolean;
}

export function RestoreFiles({ pathHex = "", isDirectory = true, ...subject }: FilesProps) {
  const { target, backup } = subject;
  const whole = backup.volume === "/" ? "/restored" : backup.volume;
  const place = useDestination({ root: backup.volume, fileHex: pathHex, isDirectory, whole });
  const [replicas, salvage] = [useField(""), useField(false)];
  const options = {
    to: place.to,
    overwrite: place.overwrite,
    replicas: replicas.value || undefined,
    salvage: salvage.value,
  };
  return (
    <ActionDialog
      title={`Restore ${place.former}`}
      submit="Restore"
      blocked={place.problem}
      loses={place.loses}
      command={cairn("backup restore", [backup.id], { target, path: place.operand, ...options })}
      seen={seenBackup(subject)}
      run={(headers) => restore(subject, { ...options, path_hex: pathHex || undefined }, headers)}
    >
      <p>It comes back as it was in the backup, and gets its name when it is complete.</p>
      {place.fields}
      <TextField label="Replicas" placeholder="As it had" {...replicas} />
      <Checkbox label={SALVAGE} {...salvage} />
    </ActionDialog>
  );
}

interface ObjectsProps extends Subject {
  /** Only the objects whose keys begin like this. */
  prefix?: string;
  /** Only this version. */
  version?: Schemas["BackupEntry"];
}

export function RestoreObjects({ prefix, version, ...subject }: ObjectsProps) {
  const { target, backup } = subject;
  const former = backup.volume.replace(/^bucket\//, "");
  const [name, owner, overwrite, salvage] = [useField(former), useField(""), useField(false), useField(false)];
  const part = version ? version.name : prefix && `${prefix}…`;
  const options = {
    name: name.value,
    owner: owner.value || undefined,
    key: version?.name,
    prefix: prefix || undefined,
    overwrite: overwrite.value,
    salvage: salvage.value,
  };
  return (
    <ActionDialog
      title={part ? `Restore ${part} of bucket ${former}` : `Restore bucket ${former}`}
      submit="Restore"
      blocked={name.value === "" && "Enter the name of a bucket."}
      loses={overwrite.value && "An object that has such a key now is replaced, unless the bucket keeps versions."}
      command={cairn("backup restore", [backup.id], { target, ...options, "version-id": version?.version_id })}
      seen={seenBackup(subject)}
      run={(headers) => restore(subject, { ...options, version_id: version?.version_id }, headers)}
    >
      <p>
        {part
          ? "A bucket that exists gets one new version of each object. Any other bucket is created."
          : "The backup becomes a new bucket, with its versions and settings. Lifecycle rules come back disabled."}
      </p>
      <Fields>
        <TextField label="Bucket" {...name} />
        <TextField label="Owner of a new bucket" placeholder={backup.owner ?? undefined} {...owner} />
      </Fields>
      {part && <Checkbox label="Overwrite objects that exist" {...overwrite} />}
      <Checkbox label={SALVAGE} {...salvage} />
    </ActionDialog>
  );
}
