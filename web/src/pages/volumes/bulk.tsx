// The actions on several selected volumes, or on several snapshots of one.

import type { ComponentType } from "react";
import { ApiError, api, call } from "../../api/client";
import { useParameters } from "../../api/queries";
import { type Seen, route, seenAt } from "../../api/seen";
import { cairn, oneTag } from "../../lib/command";
import { duration, parseList, plural } from "../../lib/format";
import { BulkDialog, Names, Reread } from "../../ui/BulkDialog";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { type Selection, SelectionBar } from "../../ui/selection";
import { type Volume, at, seenVolume } from "./dialogs";
import type { Snapshot } from "./lineage";
import { parseTags, timeStamp, useSettings } from "./settings";

const NO_CHANGE = "Nothing is changed yet.";
/** The most volumes that the cluster takes a snapshot of at one instant. */
const GROUP_MAX = 64;

interface Props<T> {
  items: T[];
  onDone: (items: T[]) => void;
}

export function VolumeActions({ selection }: { selection: Selection<Volume> }) {
  const { items, remove } = selection;
  // A selected volume may have been renamed or retagged, and so have left the list.
  const dialog = (Form: ComponentType<Props<Volume>>) => (
    <Reread
      items={items}
      seen={seenVolume}
      onChanged={remove}
      dialog={(same) => <Form items={same} onDone={remove} />}
    />
  );
  return (
    <SelectionBar selection={selection}>
      <Action needs="operator" dialog={dialog(SetAll)}>
        Settings
      </Action>
      <Action needs="operator" dialog={dialog(TagAll)}>
        Tags
      </Action>
      <Action needs="operator" dialog={dialog(SnapshotAll)}>
        Take snapshots
      </Action>
      <Action needs="operator" danger dialog={dialog(DeleteAll)}>
        Delete
      </Action>
    </SelectionBar>
  );
}

function SetAll(props: Props<Volume>) {
  const { placementFields, limitFields, changes, pairs, problem } = useSettings({}, "Unchanged");
  return (
    <BulkDialog
      {...props}
      title={`Change ${plural(props.items.length, "volume")}`}
      submit="Save"
      noun="volume"
      done="Changed"
      blocked={problem || (pairs.length === 0 && NO_CHANGE)}
      command={({ name }) => cairn("volume set", [name, ...(pairs.length > 0 ? pairs : ["KEY=VALUE"])])}
      run={async (volume) => (await call(api.PATCH("/volumes/{volume}", { ...at(volume), body: changes }))).warnings}
    >
      <p>An empty field changes nothing, and a limit of 0 removes the limit. Data moves in the background.</p>
      {placementFields}
      {limitFields}
    </BulkDialog>
  );
}

function TagAll(props: Props<Volume>) {
  const [added, removed] = [useField(""), useField("")];
  const [set, keys] = [Object.entries(parseTags(added.value)), parseList(removed.value)];
  const tags = [...set, ...keys.map((key): [string, null] => [key, null])];
  const pairs = tags.map(([key, value]) => oneTag(`tag.${key}=${value ?? ""}`));
  const [empty, both] = [set.find(([, value]) => value === ""), set.find(([key]) => keys.includes(key))];
  return (
    <BulkDialog
      {...props}
      title={`Tags of ${plural(props.items.length, "volume")}`}
      submit="Save"
      noun="volume"
      done="Changed"
      blocked={
        (empty && `Enter a value for the tag ${empty[0]}.`) ||
        (both && `The tag ${both[0]} is both set and removed.`) ||
        (keys.some((key) => key.includes("=")) && "Remove a tag by its key alone.") ||
        (tags.length === 0 && NO_CHANGE)
      }
      command={({ name }) => cairn("volume set", [name, ...(pairs.length > 0 ? pairs : ["tag.KEY=VALUE"])])}
      run={async (volume) => {
        const body = { tags: Object.fromEntries(tags) };
        return (await call(api.PATCH("/volumes/{volume}", { ...at(volume), body }))).warnings;
      }}
    >
      <TextField label="Tags to set" placeholder="env=prod, team=db" hint="Other tags stay" {...added} />
      <TextField label="Tags to remove" placeholder="Keys, separated by commas" {...removed} />
    </BulkDialog>
  );
}

function SnapshotAll({ items, onDone }: Props<Volume>) {
  const [name, together] = [useField(timeStamp()), useField(false)];
  const common = {
    title: `Take snapshots of ${plural(items.length, "volume")}`,
    submit: "Take snapshots",
    blocked: name.value === "" && "Enter a name.",
  };
  const fields = (
    <>
      <TextField label="Name" {...name} />
      {items.length > 1 && items.length <= GROUP_MAX && (
        <Checkbox label="At one instant: all of them, or none" {...together} />
      )}
    </>
  );
  if (!together.value) {
    return (
      <BulkDialog
        {...{ items, onDone, ...common }}
        noun="snapshot"
        done="Took"
        command={(volume) => cairn("snapshot create", [volume.name, name.value || "NAME"])}
        run={async (volume) => {
          await call(api.POST("/volumes/{volume}/snapshots", { ...at(volume), body: { name: name.value } }));
          return undefined;
        }}
      >
        {fields}
      </BulkDialog>
    );
  }
  const names = items.map((volume) => volume.name);
  return (
    <ActionDialog
      {...common}
      command={cairn("snapshot create", names, { group: true, name: name.value || "NAME" })}
      run={async () => {
        await call(api.POST("/snapshots", { body: { name: name.value, volumes: items.map(({ id }) => String(id)) } }));
        onDone(items);
        return `Took ${plural(items.length, "snapshot")} at one instant.`;
      }}
    >
      <Names items={items} />
      {fields}
    </ActionDialog>
  );
}

function DeleteAll(props: Props<Volume>) {
  const [toTrash, withSnapshots] = [useField(true), useField(false)];
  const trash = toTrash.value;
  const snapshots = !trash && withSnapshots.value;
  const retention = useParameters().data?.find(({ key }) => key === "gen.trash_retention")?.value;
  const volumes = plural(props.items.length, "volume");
  return (
    <BulkDialog
      {...props}
      title={`Delete ${volumes}`}
      submit={trash ? "Move to trash" : "Delete"}
      noun="volume"
      done={trash ? "The trash has received" : "Deleted"}
      loses={!trash && `All data on ${volumes} is lost for good${snapshots ? ", with all snapshots" : ""}.`}
      confirmWord={trash ? undefined : `delete ${volumes}`}
      command={({ name }) => cairn("volume delete", [name], { trash, "no-trash": !trash, snapshots })}
      seen={seenVolume}
      run={async (volume, headers) => {
        const params = { ...at(volume).params, query: { trash, snapshots } };
        await call(api.DELETE("/volumes/{volume}", { params, headers })).catch((error: unknown) => {
          if (error instanceof ApiError && error.needs === "snapshots") {
            error.message = "it has snapshots; delete them first, or tick “Also those that have snapshots”";
          }
          throw error;
        });
        return undefined;
      }}
    >
      <Checkbox label="Keep them in the trash" {...toTrash} />
      {trash ? (
        <p>
          They can be restored with their snapshots{" "}
          {retention ? `for ${duration(retention)}` : "until their time in the trash is up"}.
        </p>
      ) : (
        <Checkbox label="Also those that have snapshots" {...withSnapshots} />
      )}
      <p className="muted">A volume that is in use or exported, or has a protected snapshot, stays.</p>
    </BulkDialog>
  );
}

const pathOf = (snapshot: Snapshot) => ({ path: { volume: String(snapshot.volume_id), name: snapshot.name } });
const fullName = ({ volume, name }: Snapshot) => `${volume}@${name}`;

/** The routes of a snapshot take its name, which another one may have by now. */
export function seenSnapshot(snapshot: Snapshot): Seen {
  return seenAt(route`/volumes/${snapshot.volume_id}/snapshots/${snapshot.name}`, snapshot, "id", "volume");
}

export function SnapshotActions({ selection }: { selection: Selection<Snapshot> }) {
  const props = { items: selection.items, onDone: selection.remove };
  const deletion = (
    <Reread
      items={selection.items}
      seen={seenSnapshot}
      onChanged={selection.remove}
      dialog={(same) => <DeleteSnapshots {...props} items={same} />}
    />
  );
  return (
    <SelectionBar selection={selection}>
      <Action needs="operator" label="Protect selected" dialog={<ProtectAll {...props} protect />}>
        Protect
      </Action>
      <Action needs="operator" label="Unprotect selected" dialog={<ProtectAll {...props} protect={false} />}>
        Unprotect
      </Action>
      <Action needs="operator" danger label="Delete selected" dialog={deletion}>
        Delete
      </Action>
    </SelectionBar>
  );
}

function ProtectAll({ protect, ...props }: Props<Snapshot> & { protect: boolean }) {
  const action = protect ? "Protect" : "Unprotect";
  return (
    <BulkDialog
      {...props}
      title={`${action} ${plural(props.items.length, "snapshot")}`}
      submit={action}
      noun="snapshot"
      done={`${action}ed`}
      command={(snapshot) => cairn(`snapshot ${action.toLowerCase()}`, [fullName(snapshot)])}
      run={async (snapshot) => {
        const [path, params] = ["/volumes/{volume}/snapshots/{name}/protection" as const, pathOf(snapshot)];
        await call(protect ? api.PUT(path, { params }) : api.DELETE(path, { params }));
        return undefined;
      }}
    >
      <p>
        {protect
          ? "No user or policy can delete them or their volume until the protection is lifted."
          : "They can be deleted again. A policy deletes those that it took and no longer keeps."}
      </p>
    </BulkDialog>
  );
}

function DeleteSnapshots(props: Props<Snapshot>) {
  return (
    <BulkDialog
      {...props}
      title={`Delete ${plural(props.items.length, "snapshot")}`}
      submit="Delete"
      noun="snapshot"
      done="Deleted"
      loses="Their content can no longer be restored or cloned, and their exports fail."
      command={(snapshot) => cairn("snapshot delete", [fullName(snapshot)])}
      seen={seenSnapshot}
      run={async (snapshot, headers) => {
        await call(api.DELETE("/volumes/{volume}/snapshots/{name}", { params: pathOf(snapshot), headers }));
        return undefined;
      }}
    >
      <p>The volume and its clones are not affected. Protected snapshots stay.</p>
    </BulkDialog>
  );
}
