// The trash: deleted volumes that can still be restored.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS, volumeUrl } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, count, dateTime, duration, plural } from "../../lib/format";
import { navigate } from "../../lib/root";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Badge, None, When } from "../../ui/display";
import { TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { at } from "./dialogs";
import { Used, VolumeTabs } from "./Volumes";

type Trashed = Schemas["TrashedVolume"];

const COLUMNS: Columns<Trashed> = [
  { title: "Name", cell: ({ name }) => name },
  { title: "Id", width: 70, kind: "number", cell: ({ id }) => id },
  { title: "Size", width: 90, kind: "number", cell: ({ size }) => bytes(size) },
  { title: "Used", width: 95, kind: "number", cell: (row) => <Used bytes={row.used ?? row.allocated} /> },
  { title: "Snapshots", width: 95, kind: "number", cell: ({ snapshots }) => count(snapshots) },
  { title: "Deleted", width: 110, kind: "number", cell: (row) => <When seconds={(row.deleted_ns ?? 0) / 1e9} /> },
  { title: "Time left", width: 130, kind: "number", cell: (row) => <TimeLeft volume={row} /> },
  {
    title: "Actions",
    kind: "actions",
    width: 150,
    cell: (volume) => (
      <>
        <Action
          needs="operator"
          label={`Restore ${volume.name}`}
          blocked={volume.state === "purging" && "Its purge has begun."}
          dialog={<Restore volume={volume} />}
        >
          Restore
        </Action>
        <Action
          needs="operator"
          danger
          label={`Purge ${volume.name}`}
          blocked={volume.state === "protected" && "It has a protected snapshot. Restore it, and unprotect that."}
          dialog={<Purge volume={volume} />}
        >
          Purge
        </Action>
      </>
    ),
  },
];

export function Trash() {
  const read = () => everything((page) => api.GET("/trash", page));
  const query = useLive(["trash"], ["volumes", "snapshots"], read, { refetchInterval: GAUGE_PERIOD_MS });
  const empty = (
    <Empty title="The trash is empty">A volume in the trash can be restored with its snapshots for a set time.</Empty>
  );
  return (
    <Page title="Volumes">
      <VolumeTabs />
      <Panel>
        <Loaded query={query}>
          {(rows) => (
            <Table label="Trash" columns={COLUMNS} rows={rows.toReversed()} rowKey={({ id }) => id} empty={empty} />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

function TimeLeft({ volume: { state, seconds_left: left, expires_ns: end } }: { volume: Trashed }) {
  if (state === "purging") return <Badge tone="busy">Being purged</Badge>;
  if (state === "protected") return <Badge>Protected</Badge>;
  if (left == null || end == null) return <None>Unlimited</None>;
  return <span title={dateTime(end / 1e9)}>{duration(left)}</span>;
}

function Restore({ volume }: { volume: Trashed }) {
  const name = useField(volume.name);
  const isRenamed = name.value !== volume.name;
  return (
    <ActionDialog
      title={`Restore ${volume.name}`}
      submit="Restore"
      blocked={name.value === "" && "Enter a name."}
      command={cairn("volume restore", isRenamed ? [volume.id, name.value || "NAME"] : [volume.id])}
      run={async () => {
        const body = { name: isRenamed ? name.value : undefined };
        await call(api.POST("/trash/{volume}/restore", { ...at(volume), body }));
        navigate(volumeUrl(volume.id));
        return `Restored volume ${name.value}.`;
      }}
    >
      <p>The volume comes back with its data, snapshots, tags and settings.</p>
      <TextField label="Name" hint="Choose another one if this name is taken" {...name} />
    </ActionDialog>
  );
}

function Purge({ volume }: { volume: Trashed }) {
  const snapshots = volume.snapshots > 0 ? `, with its ${plural(volume.snapshots, "snapshot")}` : "";
  return (
    <ActionDialog
      title={`Purge ${volume.name}`}
      submit="Purge"
      loses={`All data on this volume of ${bytes(volume.size)} is lost for good${snapshots}. Clones keep working.`}
      confirmWord={volume.name}
      command={cairn("volume purge", [volume.id])}
      seen={seenAt("/trash", volume, "id", "name", "size", "snapshots", "deleted_ns")}
      run={async (headers) => {
        await call(api.DELETE("/trash/{volume}", { ...at(volume), headers }));
        return `Purged volume ${volume.name}.`;
      }}
    />
  );
}
