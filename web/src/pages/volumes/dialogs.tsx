// The dialogs that create, change and delete a volume.

import { type Schemas, api, call } from "../../api/client";
import { useKeys, useParameters, useTemplates, volumeUrl } from "../../api/queries";
import { type Seen, seenAt } from "../../api/seen";
import { cairn, oneTag } from "../../lib/command";
import { bytes, duration, exactSize, plural, withWarnings } from "../../lib/format";
import { navigate } from "../../lib/root";
import { Button } from "../../ui/Button";
import { ActionDialog } from "../../ui/dialogs";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { LIMITS, PLACEMENT, SIZE_FORM, parseTags, parseVolumeSize, tagText, useSettings } from "./settings";

export type Volume = Schemas["Volume"];

const NO_CHANGE = "Nothing is changed yet.";

/** The path parameters of a volume's routes. An id still means the same volume after a rename. */
export function at(volume: Pick<Volume, "id">) {
  return { params: { path: { volume: String(volume.id) } } };
}

/** What people know a volume by. */
export function seenVolume(volume: Volume): Seen {
  return seenAt(`/volumes/${volume.id}`, volume, "name", "size", "tags");
}

/** Creates an empty volume, or a clone of `snapshot`, which is written VOLUME@NAME. */
export function CreateVolume({ snapshot }: { snapshot?: string }) {
  const [name, sizeText, template, tagsText] = [useField(""), useField(""), useField(""), useField("")];
  const settings = useSettings();
  const templates = useTemplates().data ?? [];
  const [key, keys] = [useField(""), useKeys().data ?? []];
  const size = parseVolumeSize(sizeText.value);
  const tags = parseTags(tagsText.value);
  const options = { template: template.value, ...settings.options, tag: Object.entries(tags).map(tagText) };
  const shownName = name.value || "NAME";
  const run = async () => {
    const source = snapshot ? { snapshot } : { size, encryption_key: key.value || undefined };
    const body = { name: name.value, ...source, template: template.value || undefined, tags, ...settings.changes };
    const volume = await call(api.POST("/volumes", { body }));
    navigate(volumeUrl(volume.id));
    return withWarnings(`Created volume ${volume.name}.`, volume);
  };
  return (
    <ActionDialog
      title={snapshot ? `Clone ${snapshot}` : "Create a volume"}
      submit={snapshot ? "Clone" : "Create"}
      blocked={name.value === "" ? "Enter a name." : !snapshot && !size ? "Enter a size." : settings.problem}
      command={
        snapshot
          ? cairn("volume clone", [snapshot, shownName], options)
          : cairn("volume create", [shownName, size ? exactSize(size) : "SIZE"], { encrypt: key.value, ...options })
      }
      run={run}
    >
      {snapshot && <p>The clone shares the snapshot’s data and uses space only for what is written to it.</p>}
      <Fields>
        <TextField label="Name" {...name} />
        {!snapshot && (
          <TextField
            label="Size"
            placeholder="10G"
            hint="Space is used only as it is written"
            error={!size && SIZE_FORM}
            {...sizeText}
          />
        )}
      </Fields>
      <Fields>
        <TextField label="Tags" placeholder="env=prod, team=db" {...tagsText} />
        {templates.length > 0 && (
          <SelectField label="Template" options={[["", "None"], ...templates.map(({ name }) => name)]} {...template} />
        )}
        {!snapshot && keys.length > 0 && (
          <SelectField
            label="Encryption key"
            options={[["", "As the root directory"], ["none", "None"], ...keys.map(({ name }) => name)]}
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
    </ActionDialog>
  );
}

export function ResizeVolume({ volume, inUse }: { volume: Volume; inUse: string | false }) {
  const text = useField(exactSize(volume.size));
  const size = parseVolumeSize(text.value);
  const shrink = size !== undefined && size < volume.size;
  return (
    <ActionDialog
      title={`Resize ${volume.name}`}
      submit={shrink ? "Shrink" : "Resize"}
      blocked={!size ? "Enter a size." : size === volume.size ? NO_CHANGE : shrink && inUse}
      loses={
        shrink &&
        `The last ${bytes(volume.size - size)} of the volume are discarded for good. Shrink the file system on it first.`
      }
      confirmWord={shrink ? volume.name : undefined}
      command={cairn("volume resize", [volume.name, size ? exactSize(size) : "SIZE"], { shrink })}
      seen={shrink ? seenVolume(volume) : seenAt(`/volumes/${volume.id}`, volume, "size")}
      run={async (headers) => {
        await call(api.POST("/volumes/{volume}/resize", { ...at(volume), body: { size: size ?? 0, shrink }, headers }));
        return `Resized ${volume.name} to ${bytes(size)}.`;
      }}
    >
      <TextField label="New size" hint={`Now ${bytes(volume.size)}`} error={!size && SIZE_FORM} {...text} />
    </ActionDialog>
  );
}

export function SetLimits({ volume }: { volume: Volume }) {
  const { limitFields, changes, pairs, problem } = useSettings(volume);
  return (
    <ActionDialog
      title={`Limits of ${volume.name}`}
      submit="Save"
      blocked={problem || (pairs.length === 0 && NO_CHANGE)}
      command={cairn("volume set", [volume.name, ...(pairs.length > 0 ? pairs : ["KEY=VALUE"])])}
      seen={seenAt(`/volumes/${volume.id}`, volume, ...LIMITS)}
      run={async (headers) => {
        const changed = await call(api.PATCH("/volumes/{volume}", { ...at(volume), body: changes, headers }));
        return withWarnings(`Changed the limits of ${volume.name}.`, changed);
      }}
    >
      <p>Limits apply at once, also while the volume is in use.</p>
      {limitFields}
    </ActionDialog>
  );
}

export function EditVolume({ volume }: { volume: Volume }) {
  const name = useField(volume.name);
  const { placementFields, changes, pairs, problem } = useSettings(volume);
  const rows = useField(Object.entries(volume.tags));
  const change = (index: number, row: [string, string]) => rows.onChange(rows.value.with(index, row));

  const before = new Map(Object.entries(volume.tags));
  const after = new Map(rows.value.filter(([key]) => key !== ""));
  const tags: [string, string | null][] = [
    ...[...before.keys()].filter((key) => !after.has(key)).map((key): [string, null] => [key, null]),
    ...[...after].filter(([key, value]) => before.get(key) !== value),
  ];
  const allPairs = [...pairs, ...tags.map(([key, value]) => oneTag(`tag.${key}=${value ?? ""}`))];
  const isRenamed = name.value !== volume.name;
  const commands = [
    allPairs.length > 0 && cairn("volume set", [volume.name, ...allPairs]),
    isRenamed && cairn("volume rename", [volume.name, name.value]),
  ].filter(Boolean);
  const emptyTag = tags.find(([, value]) => value === "");
  return (
    <ActionDialog
      title={`Edit ${volume.name}`}
      submit="Save"
      blocked={
        (name.value === "" && "Enter a name.") ||
        (emptyTag && `Enter a value for the tag ${emptyTag[0]}.`) ||
        problem ||
        (commands.length === 0 && NO_CHANGE)
      }
      command={commands.join("\n") || cairn("volume set", [volume.name, "KEY=VALUE"])}
      seen={seenAt(`/volumes/${volume.id}`, volume, "name", "tags", ...PLACEMENT)}
      run={async (headers) => {
        const body = { ...changes, name: isRenamed ? name.value : undefined, tags: Object.fromEntries(tags) };
        const changed = await call(api.PATCH("/volumes/{volume}", { ...at(volume), body, headers }));
        // The page's address may have the old name.
        if (isRenamed) navigate(volumeUrl(volume.id), { replace: true });
        return withWarnings(`Changed ${name.value}.`, changed);
      }}
    >
      <TextField label="Name" {...name} />
      {placementFields}
      <div className="field" role="group" aria-label="Tags">
        <strong>Tags</strong>
        {rows.value.map(([key, value], index) => (
          <div key={index} className="row fill">
            <input
              aria-label={`Key of tag ${index + 1}`}
              placeholder="Key"
              value={key}
              onChange={(e) => change(index, [e.target.value, value])}
            />
            <input
              aria-label={`Value of tag ${index + 1}`}
              placeholder="Value"
              value={value}
              onChange={(e) => change(index, [key, e.target.value])}
            />
            <Button
              quiet
              label={`Remove tag ${index + 1}`}
              onClick={() => rows.onChange(rows.value.toSpliced(index, 1))}
            >
              Remove
            </Button>
          </div>
        ))}
        <div>
          <Button onClick={() => rows.onChange([...rows.value, ["", ""]])}>Add tag</Button>
        </div>
      </div>
    </ActionDialog>
  );
}

export function FlattenVolume({ volume }: { volume: Volume }) {
  return (
    <ActionDialog
      title={`Flatten ${volume.name}`}
      submit="Flatten"
      command={cairn("volume flatten", [volume.name], { "no-wait": true })}
      run={async () => {
        const { jobs } = await call(api.POST("/volumes/{volume}/flatten", at(volume)));
        if (jobs.length === 0) return `${volume.name} has nothing to flatten.`;
        return `Flattening ${volume.name}.`;
      }}
    >
      <p>
        A job copies shared data into a clone, so that it no longer depends on its origin; the copy takes space. It also
        frees what deleted snapshots have left. The volume stays usable.
      </p>
    </ActionDialog>
  );
}

export function SealVolume({ volume }: { volume: Volume }) {
  return (
    <ActionDialog
      title={`Seal ${volume.name}`}
      submit="Seal"
      command={cairn("volume seal", [volume.name])}
      run={async () => {
        const { jobs } = await call(api.POST("/volumes/{volume}/seal", at(volume)));
        return jobs.length === 0 ? `${volume.name} has nothing to seal.` : `Sealing ${volume.name}.`;
      }}
    >
      <p>
        A job erasure-codes the data that is still replicated, and frees overwritten data. This also happens by itself.
        The volume stays usable.
      </p>
    </ActionDialog>
  );
}

export function DeleteVolume({ volume, snapshots }: { volume: Volume; snapshots: string[] }) {
  const withSnapshots = snapshots.length > 0;
  const names = snapshots.slice(0, 8).join(", ") + (snapshots.length > 8 ? ", …" : "");
  const toTrash = useField(true);
  const trash = toTrash.value;
  const seenSnapshots = seenAt(`/volumes/${volume.id}/snapshots`, { total: snapshots.length }, "total");
  const retention = useParameters().data?.find(({ key }) => key === "gen.trash_retention")?.value;
  return (
    <ActionDialog
      title={`Delete ${volume.name}`}
      submit={trash ? "Move to trash" : "Delete"}
      loses={
        !trash && (
          <>
            All data on this volume of {bytes(volume.size)} is lost for good.
            {withSnapshots &&
              ` Its ${plural(snapshots.length, "snapshot")} will be deleted too: ${names}. Clones keep working.`}
          </>
        )
      }
      confirmWord={trash ? undefined : volume.name}
      command={cairn("volume delete", [volume.name], { trash, "no-trash": !trash, snapshots: !trash && withSnapshots })}
      seen={trash ? seenVolume(volume) : [seenVolume(volume), seenSnapshots]}
      run={async (headers) => {
        const params = { ...at(volume).params, query: { trash, snapshots: withSnapshots } };
        await call(api.DELETE("/volumes/{volume}", { params, headers }));
        navigate("/volumes", { replace: true });
        return trash ? `Moved volume ${volume.name} to the trash.` : `Deleted volume ${volume.name}.`;
      }}
    >
      <Checkbox label="Keep it in the trash" {...toTrash} />
      {trash && (
        <p>
          The volume{withSnapshots && ` and its ${plural(snapshots.length, "snapshot")}`} can be restored{" "}
          {retention ? `for ${duration(retention)}` : "until its time in the trash is up"}. Its name is free at once,
          but its space is not.
        </p>
      )}
    </ActionDialog>
  );
}
