// The dialogs that test, fail over and fail back replicated volumes.

import { type Schemas, api, call } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { dateTime, errorText, withWarnings } from "../../lib/format";
import { ActionDialog } from "../../ui/dialogs";
import { type Bound, Checkbox, SelectField, TextField, useField } from "../../ui/fields";
import { useDirection } from "./shared";

type Row = Pick<Schemas["Replication"], "volume" | "volume_id" | "group" | "role" | "peer" | "state" | "point_ns">;
type Point = Schemas["GroupPoint"];

function Split({ row, ...field }: { row: Row } & Bound<boolean>) {
  return row.group && <Checkbox label="Go on even if another disk of the machine stays behind" {...field} />;
}

function PointField({ points, ...field }: { points: Point[] } & Bound<string>) {
  const options = points.map(({ name, point_ns }): [string, string] => [name, dateTime(point_ns / 1e9)]);
  return (
    points.length > 1 && <SelectField label="Recovery point" options={[["", "The newest"], ...options]} {...field} />
  );
}

function Group({ row }: { row: Row }) {
  return row.group && <p>This includes all replicated disks of the virtual machine {row.group}.</p>;
}

function outcome(switched: Schemas["Switched"][]): string {
  const errors = switched.flatMap(({ volume, error }) => (error ? `${volume}: ${errorText(error)}` : []));
  if (errors.length > 0) throw new Error(`Not every volume has switched.\n${errors.join("\n")}`);
  const [first] = switched;
  const lost = first?.lost_after_ns ? ` Writes after ${dateTime(first.lost_after_ns / 1e9)} are lost here.` : "";
  const kept = first?.diverged ? ` Snapshot ${first.diverged} keeps the diverged data.` : "";
  const result = `Writable in ${first?.primary ?? "the other cluster"}.${lost}${kept}`;
  return withWarnings(result, { warnings: first?.warning ? [first.warning] : [] });
}

export function Test({ row, points = [] }: { row: Row; points?: Point[] }) {
  const point = useField("");
  const suffix = useField("-test");
  const start = useField(false);
  const options = { suffix: suffix.value, point: point.value || undefined, start: start.value };
  return (
    <ActionDialog
      title={`Test the recovery of ${row.group ?? row.volume}`}
      submit="Clone"
      command={cairn("replication test", [row.volume], options)}
      run={async () => {
        const body = { volumes: [String(row.volume_id)], ...options };
        const clones = await call(api.POST("/replications/test", { body }));
        return `Created ${clones.map(({ volume }) => volume).join(", ")}.`;
      }}
    >
      <p>
        This clones {row.role === "secondary" ? "the present state of the mirror" : "a recovery point"}. Replication
        goes on.
      </p>
      <Group row={row} />
      <PointField points={points} {...point} />
      <TextField label="Suffix of the clones' names" {...suffix} />
      {row.group && <Checkbox label="Start the machine on the clones, without network" {...start} />}
    </ActionDialog>
  );
}

export function Failover({ row, points = [], peers = [] }: { row: Row; points?: Point[]; peers?: string[] }) {
  const partial = useField(false);
  const peer = useField(row.peer);
  const choice = useField("");
  const force = useField(false);
  const { leaves, here } = useDirection(row.role);
  const to = leaves ? peer.value : here;
  const point = force.value ? points.find(({ name }) => name === choice.value) : undefined;
  const taken = (point ?? points[0] ?? row).point_ns;
  const since = taken ? dateTime(taken / 1e9) : "the newest recovery point";
  return (
    <ActionDialog
      title={`Fail over ${row.group ?? row.volume}`}
      submit="Fail over"
      blocked={!to && "The name of this cluster is not known yet."}
      loses={force.value && `What was written in ${row.peer} after ${since} will be missing here.`}
      confirmWord={force.value ? (row.group ?? row.volume) : undefined}
      command={cairn("replication failover", [row.volume], {
        to,
        force: force.value,
        point: point?.name,
        yes: partial.value,
      })}
      seen={force.value && seenAt("/replications", row, "volume_id", "peer", "role")}
      run={async (headers) => {
        const body = {
          volumes: [String(row.volume_id)],
          to,
          force: force.value,
          point: point?.name,
          whole: !partial.value,
        };
        return outcome(await call(api.POST("/replications/failover", { body, headers })));
      }}
    >
      <p>The volume becomes writable in {to}, and its primary becomes a replica. Stop its clients first.</p>
      <Group row={row} />
      {row.role === "replica" && <Checkbox label={`Force it, because ${row.peer} is lost`} {...force} />}
      {force.value && <PointField points={points} {...choice} />}
      {leaves && peers.length > 1 && <SelectField label="Peer that takes over" options={peers} {...peer} />}
      <Split row={row} {...partial} />
    </ActionDialog>
  );
}

export function Failback({ row }: { row: Row }) {
  const partial = useField(false);
  const prepare = useField(false);
  return (
    <ActionDialog
      title={`Fail back ${row.group ?? row.volume}`}
      submit="Fail back"
      command={cairn("replication failback", [row.volume], { prepare: prepare.value, yes: partial.value })}
      run={async () => {
        const body = { volumes: [String(row.volume_id)], prepare: prepare.value, whole: !partial.value };
        return outcome(await call(api.POST("/replications/failback", { body })));
      }}
    >
      <p>The volume returns to the cluster that it came from. A snapshot keeps what only that cluster had.</p>
      <Group row={row} />
      {row.state === "diverged" && (
        <Checkbox label="Only let the original volume catch up, and do not switch yet" {...prepare} />
      )}
      <Split row={row} {...partial} />
    </ActionDialog>
  );
}
