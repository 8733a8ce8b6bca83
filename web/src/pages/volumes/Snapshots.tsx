// The snapshot tree of a volume, and the dialogs that act on a snapshot.

import { Link } from "wouter";
import { ApiError, type Schemas, api, call } from "../../api/client";
import { volumeUrl } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, dateTime, plural } from "../../lib/format";
import { Action, ActionDialog, reportWarnings } from "../../ui/dialogs";
import { Badge, None } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Empty } from "../../ui/layout";
import { useSelectColumn, useSelection } from "../../ui/selection";
import { type Columns, Table } from "../../ui/Table";
import { SnapshotActions, seenSnapshot } from "./bulk";
import { CreateVolume, type Volume, at } from "./dialogs";
import { type Row, type Snapshot, lineage } from "./lineage";
import { timeStamp } from "./settings";

interface TreeProps {
  volume: Volume;
  snapshots: Snapshot[];
  space: Schemas["VolumeSpace"] | undefined;
  /** Why the volume cannot be rolled back now. */
  inUse: string | false;
}

export function SnapshotTree({ volume, snapshots, space, inUse }: TreeProps) {
  const head = snapshots.find((snapshot) => fullName(snapshot) === volume.parent);
  const spaces = new Map(space?.snapshots.map(({ name, space }) => [name, space]));
  const spaceOf = ({ thing }: Row) =>
    thing.kind === "snapshot" ? spaces.get(thing.snapshot.name) : thing.kind === "now" ? space?.space : undefined;
  const ofSnapshot = (text: (snapshot: Snapshot) => string) => (row: Row) =>
    row.thing.kind === "snapshot" && text(row.thing.snapshot);
  const chosen = useSelection<Snapshot>(String(volume.id));
  // A snapshot may have been renamed or deleted since it was selected.
  const selection = { ...chosen, items: snapshots.filter(chosen.has) };
  const select = useSelectColumn(
    selection,
    ({ thing }: Row) => (thing.kind === "snapshot" ? thing.snapshot : undefined),
    {
      total: snapshots.length,
      select: () => selection.set(snapshots),
    },
  );
  const columns: Columns<Row> = [
    select,
    { title: "Name", cell: (row) => <Name row={row} /> },
    { title: "Taken", width: 160, kind: "number", cell: ofSnapshot((it) => dateTime(it.created_ns / 1e9)) },
    { title: "Size", width: 90, kind: "number", cell: ofSnapshot(({ size }) => bytes(size)) },
    {
      title: "Exclusive",
      width: 90,
      kind: "number",
      cell: (row) => row.thing.kind !== "clone" && bytes(spaceOf(row)?.exclusive),
    },
    {
      title: "Shared",
      width: 90,
      kind: "number",
      cell: (row) => row.thing.kind !== "clone" && bytes(spaceOf(row)?.shared),
    },
    {
      title: "Actions",
      kind: "actions",
      width: 320,
      cell: (row) => {
        if (row.thing.kind !== "snapshot") return null;
        const { snapshot } = row.thing;
        return (
          <>
            <Action
              needs="operator"
              label={`Clone ${snapshot.name}`}
              dialog={<CreateVolume snapshot={fullName(snapshot)} />}
            >
              Clone
            </Action>
            <Action
              needs="operator"
              label={`Roll back to ${snapshot.name}`}
              blocked={inUse}
              dialog={<RollBack volume={volume} snapshot={snapshot} head={head} />}
            >
              Roll back
            </Action>
            <Action
              needs="operator"
              label={`${snapshot.protected ? "Unprotect" : "Protect"} ${snapshot.name}`}
              dialog={<SetProtection snapshot={snapshot} />}
            >
              {snapshot.protected ? "Unprotect" : "Protect"}
            </Action>
            <Action
              needs="operator"
              danger
              blocked={snapshot.protected && "The snapshot is protected. Unprotect it first."}
              label={`Delete ${snapshot.name}`}
              dialog={<DeleteSnapshot snapshot={snapshot} exclusive={spaceOf(row)?.exclusive} />}
            >
              Delete
            </Action>
          </>
        );
      },
    },
  ];
  const rows = snapshots.length > 0 ? lineage(snapshots, head?.id) : [];
  const empty = (
    <Empty title="No snapshots">A snapshot keeps the volume’s content at one instant. Nothing is copied.</Empty>
  );
  return (
    <>
      <Table label="Snapshots" columns={columns} rows={rows} rowKey={({ key }) => key} empty={empty} />
      <SnapshotActions selection={selection} />
    </>
  );
}

function fullName({ volume, name }: Snapshot): string {
  return `${volume}@${name}`;
}

const LANE_WIDTH = 16;
/** Lines end beyond a row of any height, and its cell clips them. */
const REACH = 500;

function Name({ row: { thing, lane, above, below, passing } }: { row: Row }) {
  const xOf = (index: number) => index * LANE_WIDTH + 5.5;
  const x = xOf(lane);
  const path = [
    ...passing.map((index) => `M${xOf(index)} -${REACH}V${REACH}`),
    above === "same lane"
      ? `M${x} -${REACH}V18`
      : above === "previous lane"
        ? `M${xOf(lane - 1)} -${REACH}V10q0 8 8 8H${x}`
        : "",
    below ? `M${x} 18V${REACH}` : "",
  ];
  return (
    <>
      <svg className={`lineage ${thing.kind}`} width={x + 14} height={36} aria-hidden>
        <path d={path.join("")} />
        <circle cx={x} cy={18} r={3.5} />
      </svg>
      <div style={{ marginLeft: x + 14 }}>
        {thing.kind === "snapshot" ? (
          <>
            {thing.snapshot.name} {thing.snapshot.state !== "ready" && <Badge>Being created</Badge>}
            {thing.snapshot.protected && <Badge>Protected</Badge>}
            {thing.snapshot.guest_frozen && <Badge>Guest frozen</Badge>}
          </>
        ) : thing.kind === "clone" ? (
          <>
            <Link href={volumeUrl(thing.clone.id)}>{thing.clone.name}</Link> <span className="aside">clone</span>
          </>
        ) : (
          <None>Current content</None>
        )}
      </div>
    </>
  );
}

export function CreateSnapshot({ volume }: { volume: Volume }) {
  const name = useField(timeStamp());
  const freeze = useField(false);
  return (
    <ActionDialog
      title={`Take a snapshot of ${volume.name}`}
      submit="Take snapshot"
      blocked={name.value === "" && "Enter a name."}
      command={cairn("snapshot create", [volume.name, name.value || "NAME"], { freeze: freeze.value })}
      run={async () => {
        const body = { name: name.value };
        if (freeze.value) {
          try {
            await call(api.POST("/snapshots", { body: { ...body, volumes: [String(volume.id)], freeze: true } }));
          } catch (error) {
            if (!(error instanceof ApiError) || !error.message.startsWith("the snapshot was taken")) throw error;
            return reportWarnings(`Took snapshot ${name.value}`, [error.message]);
          }
        } else {
          await call(api.POST("/volumes/{volume}/snapshots", { ...at(volume), body }));
        }
        return `Took snapshot ${name.value}.`;
      }}
    >
      <p>The snapshot is as consistent as a disk after a power loss, unless the guest is frozen.</p>
      <TextField label="Name" {...name} />
      <Checkbox label="Freeze the guest" {...freeze} />
    </ActionDialog>
  );
}

function RollBack({ volume, snapshot, head }: { volume: Volume; snapshot: Snapshot; head?: Snapshot }) {
  const since = head ? `snapshot ${head.name} (${dateTime(head.created_ns / 1e9)})` : "its last snapshot";
  const [keep, name] = [useField(true), useField(`before-rollback-${timeStamp()}`)];
  const kept = keep.value ? name.value : undefined;
  return (
    <ActionDialog
      title={`Roll ${volume.name} back to ${snapshot.name}`}
      submit="Roll back"
      blocked={kept === "" && "Enter a name."}
      loses={!keep.value && `Everything that was written to the volume since ${since} is lost for good.`}
      command={cairn("volume rollback", [fullName(snapshot)], { "keep-as": kept === "" ? "NAME" : kept })}
      seen={[seenAt(`/volumes/${volume.id}`, volume, "name", "parent"), seenSnapshot(snapshot)]}
      run={async (headers) => {
        const body = { snapshot: snapshot.name, keep_as: kept };
        await call(api.POST("/volumes/{volume}/rollback", { ...at(volume), body, headers }));
        return `Rolled ${volume.name} back to ${snapshot.name}.`;
      }}
    >
      <p>
        The volume gets the content and the size ({bytes(snapshot.size)}) that it had at{" "}
        {dateTime(snapshot.created_ns / 1e9)}. All snapshots are kept.
      </p>
      <Checkbox label="Keep the current content as a snapshot" {...keep} />
      {keep.value && <TextField label="Name of that snapshot" {...name} />}
    </ActionDialog>
  );
}

function SetProtection({ snapshot }: { snapshot: Snapshot }) {
  const params = { path: { volume: String(snapshot.volume_id), name: snapshot.name } };
  const action = snapshot.protected ? "Unprotect" : "Protect";
  return (
    <ActionDialog
      title={`${action} ${fullName(snapshot)}`}
      submit={action}
      command={cairn(`snapshot ${action.toLowerCase()}`, [fullName(snapshot)])}
      run={async () => {
        const route = "/volumes/{volume}/snapshots/{name}/protection";
        await call(snapshot.protected ? api.DELETE(route, { params }) : api.PUT(route, { params }));
        return `${action}ed snapshot ${snapshot.name}.`;
      }}
    >
      <p>
        {snapshot.protected
          ? "The snapshot can be deleted again. If a policy took it and no longer keeps it, its next run deletes it."
          : "No user or policy can delete the snapshot or its volume until the protection is lifted."}
      </p>
    </ActionDialog>
  );
}

function DeleteSnapshot({ snapshot, exclusive }: { snapshot: Snapshot; exclusive?: number }) {
  const path = { volume: String(snapshot.volume_id), name: snapshot.name };
  return (
    <ActionDialog
      title={`Delete ${fullName(snapshot)}`}
      submit="Delete"
      loses={`The volume’s content of ${dateTime(snapshot.created_ns / 1e9)} can no longer be restored or cloned, and exports of this snapshot fail.`}
      command={cairn("snapshot delete", [fullName(snapshot)])}
      seen={seenSnapshot(snapshot)}
      run={async (headers) => {
        await call(api.DELETE("/volumes/{volume}/snapshots/{name}", { params: { path }, headers }));
        return `Deleted snapshot ${snapshot.name}.`;
      }}
    >
      <p>
        The volume and its other snapshots are not affected
        {snapshot.clones.length > 0 && `, nor is the data of ${plural(snapshot.clones.length, "clone")}`}.
        {Boolean(exclusive) && ` A job frees up to ${bytes(exclusive)}.`}
      </p>
    </ActionDialog>
  );
}
