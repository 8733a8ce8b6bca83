// Synchronous replication.

import { useQuery } from "@tanstack/react-query";
import { Link } from "wouter";
import { type Schemas, api, call, everything, live } from "../../api/client";
import { volumeUrl } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, capitalize, duration, withWarnings } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None, Status, type Tone } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { POLLED, PeerField, Transfer, WhenNs, parseInterval, useDirection, usePeerField, withNotes } from "./shared";

type Row = Schemas["Mirror"];

const TONES: Record<string, Tone> = {
  "in-sync": "ok",
  ok: "ok",
  copying: "busy",
  initial: "busy",
  switching: "busy",
  disconnected: "warn",
  failing: "warn",
  stopped: "idle",
  unknown: "idle",
};

export function PairState({ state }: { state: string }) {
  return <Status tone={TONES[state] ?? "bad"}>{state === "ok" ? "OK" : capitalize(state.replace("-", " "))}</Status>;
}

const path = (row: Pick<Row, "volume_id">) => ({ params: { path: { volume: String(row.volume_id) } } });

const COLUMNS: Columns<Row> = [
  { title: "Volume", cell: (row) => <Link href={volumeUrl(row.volume_id)}>{row.volume}</Link> },
  { title: "Direction", cell: ({ role, peer }) => (role === "primary" ? `To ${peer}` : `From ${peer}`) },
  {
    title: "State",
    kind: "wrap",
    cell: ({ state, error, pending_bytes, transfer, queued }) => (
      <>
        <PairState state={state} />
        {pending_bytes > 0 && (queued || !transfer) && <p className="muted">{bytes(pending_bytes)} to copy</p>}
        {queued && <p className="muted">Waits for its turn on the link</p>}
        {transfer && !queued && <Transfer transfer={transfer} />}
        {error && <p className="muted">{error}</p>}
      </>
    ),
  },
  {
    title: "Failover",
    kind: "wrap",
    cell: ({ failover_obstacle }) => (failover_obstacle ? `Manual: ${failover_obstacle}` : "Automatic"),
  },
  {
    title: "Verified",
    kind: "wrap",
    cell: ({ verifying, verify_every_seconds: every, last_verification: last }) => (
      <>
        {verifying && "Running"}
        {!verifying && (last ? <WhenNs ns={last.finished_ns} /> : <None />)}
        {last?.error && <p className="muted">Failed: {last.error}</p>}
        {last && last.repaired_bytes > 0 && <p className="muted">{bytes(last.repaired_bytes)} repaired</p>}
        {last && last.unreadable_bytes > 0 && <p className="muted">{bytes(last.unreadable_bytes)} unreadable</p>}
        {every != null && <p className="muted">Every {duration(every)}</p>}
      </>
    ),
  },
  {
    title: "Actions",
    kind: "actions",
    width: 270,
    cell: (row) => (
      <>
        {row.role === "primary" && (
          <Action needs="operator" label={`Verify ${row.volume}`} dialog={<Verify row={row} />}>
            Verify
          </Action>
        )}
        <Action needs="operator" label={`Switch over ${row.volume}`} dialog={<Switch row={row} />}>
          Switch over
        </Action>
        <Action needs="operator" danger label={`End the mirror of ${row.volume}`} dialog={<End row={row} />}>
          End
        </Action>
      </>
    ),
  },
];

export function Mirrors() {
  const read = () => everything((page) => api.GET("/mirrors", page));
  const create = (
    <Action needs="operator" dialog={<Create />}>
      Mirror a volume
    </Action>
  );
  const empty = <Empty title="No mirrors">A mirror acknowledges a write when both clusters have it.</Empty>;
  return (
    <Panel title="Synchronous replication" aside={create}>
      <Loaded query={useQuery(live(["mirrors"], [], read, POLLED))}>
        {(rows) => (
          <Table label="Mirrors" columns={COLUMNS} rows={rows} rowKey={(row) => row.volume_id} empty={empty} />
        )}
      </Loaded>
    </Panel>
  );
}

function Create() {
  const volume = useField("");
  const peer = usePeerField();
  return (
    <ActionDialog
      title="Mirror a volume to a peer"
      submit="Mirror"
      blocked={(!peer.value && "Add a peer first.") || (!volume.value && "Enter a volume.")}
      command={cairn("replication create", [volume.value], { to: peer.value, mode: "sync" })}
      run={async () => {
        await call(api.POST("/mirrors", { body: { volume: volume.value, to: peer.value } }));
        return `The first copy to ${peer.value} has started.`;
      }}
    >
      <p>The volume may be in use. Each write then takes a round trip to the peer.</p>
      <TextField label="Volume" {...volume} />
      <PeerField {...peer} />
    </ActionDialog>
  );
}

export function Switch({ row }: { row: Pick<Row, "volume" | "volume_id" | "group" | "peer" | "role" | "state"> }) {
  const force = useField(false);
  const partial = useField(false);
  const { leaves, here } = useDirection(row.role);
  const to = leaves && !force.value ? row.peer : here;
  return (
    <ActionDialog
      title={`Switch over ${row.volume}`}
      submit={force.value ? "Force" : "Switch over"}
      loses={force.value && `What only ${row.peer} has will be missing here. If it still serves, the sides diverge.`}
      confirmWord={force.value ? row.volume : undefined}
      blocked={!to && "The name of this cluster is not known yet."}
      command={cairn(force.value ? "replication failover" : "replication switchover", row.group ? [] : [row.volume], {
        vm: row.group ?? undefined,
        to,
        force: force.value,
        yes: partial.value,
      })}
      seen={force.value && seenAt("/mirrors", row, "volume_id", "peer", "role")}
      run={async (headers) => {
        const route = force.value ? "/mirrors/{volume}/force" : "/mirrors/{volume}/switchover";
        const params = { ...path(row).params, query: { to, partial: partial.value } };
        const { role, warnings = [] } = await call(api.POST(route, { params, headers }));
        return withWarnings(`This cluster has the ${role} of ${row.volume}.`, { warnings });
      }}
    >
      <p>The volume becomes writable in {to}. Clients of the old primary lose it.</p>
      {row.group && <p>All mirrored disks of the machine {row.group} move together.</p>}
      {row.group && <Checkbox label="Go on even if another disk of the machine stays behind" {...partial} />}
      {row.state !== "in-sync" && (
        <Checkbox label={`Force this side to serve, because ${row.peer} is lost`} {...force} />
      )}
    </ActionDialog>
  );
}

function Verify({ row }: { row: Row }) {
  const every = useField("");
  const seconds = every.value === "0" ? 0 : parseInterval(every.value);
  return (
    <ActionDialog
      title={`Verify the mirror of ${row.volume}`}
      submit={every.value ? "Set the schedule" : "Verify now"}
      blocked={every.value && seconds === undefined && "Correct the interval."}
      command={cairn("replication verify", [row.volume], { every: every.value })}
      run={async () => {
        await call(api.POST("/mirrors/{volume}/verify", { ...path(row), body: { every_seconds: seconds } }));
        return every.value ? "Changed the schedule." : "The verification has started.";
      }}
    >
      <p>Both sides are read and compared by checksums. What differs is copied to {row.peer} again.</p>
      <TextField label="Interval" hint="Such as 7d, or 0 for no schedule. Leave it empty to verify now." {...every} />
    </ActionDialog>
  );
}

function End({ row }: { row: Row }) {
  return (
    <ActionDialog
      title={`End the mirror of ${row.volume}`}
      submit="End"
      loses="The secondary gets no more writes. It stays as a stopped replica."
      command={cairn("replication delete", [row.volume])}
      seen={seenAt("/mirrors", row, "volume_id", "volume", "peer", "role")}
      run={async (headers) =>
        withNotes("Ended the mirror.", await call(api.DELETE("/mirrors/{volume}", { ...path(row), headers })))
      }
    />
  );
}
