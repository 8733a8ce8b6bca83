// Replication to and from peers, and disaster recovery.

import { useQuery } from "@tanstack/react-query";
import { Link } from "wouter";
import { type Schemas, api, call, everything, live } from "../../api/client";
import { volumeUrl } from "../../api/queries";
import { cairn } from "../../lib/command";
import { capitalize, dateTime, duration, parseRate, withWarnings } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None, Status, type Tone } from "../../ui/display";
import { Checkbox, Fields, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { Mirrors } from "./Mirrors";
import { POLLED, PeerField, ProtectionTabs, parseInterval, usePeerField, withNotes } from "./shared";

type Row = Schemas["Replication"];

const TONES: Record<string, Tone> = { ok: "ok", initial: "busy", switching: "busy", failing: "warn", stopped: "idle" };

const COLUMNS: Columns<Row> = [
  { title: "Volume", cell: (row) => <Link href={volumeUrl(row.volume_id)}>{row.volume}</Link> },
  { title: "VM", width: 90, cell: ({ group }) => group ?? <None /> },
  { title: "Direction", cell: ({ role, peer }) => (role === "primary" ? `To ${peer}` : `From ${peer}`) },
  {
    title: "State",
    kind: "wrap",
    cell: ({ state, error }) => (
      <>
        <Status tone={TONES[state] ?? "bad"}>{state === "ok" ? "OK" : capitalize(state)}</Status>
        {error && <p className="muted">{error}</p>}
      </>
    ),
  },
  {
    title: "Every",
    width: 80,
    cell: ({ schedule }) => (schedule.every_seconds ? duration(schedule.every_seconds) : <None />),
  },
  { title: "Age", width: 80, cell: (row) => (row.age_seconds == null ? <None /> : duration(row.age_seconds)) },
  {
    title: "Actions",
    kind: "actions",
    width: 290,
    cell: (row) => (
      <>
        {row.role === "replica" ? (
          <Action needs="operator" label={`Test ${row.volume}`} dialog={<Test row={row} />}>
            Test
          </Action>
        ) : (
          <Action needs="operator" danger label={`End the replication of ${row.volume}`} dialog={<End row={row} />}>
            End
          </Action>
        )}
        <Action needs="operator" label={`Fail over ${row.volume}`} dialog={<Failover row={row} />}>
          Fail over
        </Action>
        <Action needs="operator" label={`Fail back ${row.volume}`} dialog={<Failback row={row} />}>
          Fail back
        </Action>
      </>
    ),
  },
];

export function Replication() {
  const read = () => everything((page) => api.GET("/replications", page));
  const create = (
    <Action needs="operator" primary dialog={<Create />}>
      Replicate
    </Action>
  );
  const empty = <Empty title="No replicas">Replication keeps a recent copy of a volume in a peer.</Empty>;
  const rowKey = (row: Row) => `${row.volume_id} ${row.peer}`;
  return (
    <Page title="Data protection" actions={create}>
      <ProtectionTabs />
      <Panel title="Asynchronous replication">
        <Loaded query={useQuery(live(["replications"], [], read, POLLED))}>
          {(rows) => <Table label="Replications" columns={COLUMNS} rows={rows} rowKey={rowKey} empty={empty} />}
        </Loaded>
      </Panel>
      <Mirrors />
    </Page>
  );
}

function Create() {
  const volume = useField("");
  const tag = useField("");
  const peer = usePeerField();
  const every = useField("15m");
  const limit = useField("");
  const [seconds, bandwidth] = [parseInterval(every.value), limit.value ? parseRate(limit.value) : 0];
  const options = { tag: tag.value, to: peer.value, every: every.value, "bandwidth-limit": limit.value };
  return (
    <ActionDialog
      title="Replicate to a peer"
      submit="Replicate"
      blocked={
        (!peer.value && "Add a peer first.") ||
        (!volume.value === !tag.value && "Enter either a volume or a tag.") ||
        ((!seconds || bandwidth === undefined) && "Correct the interval and the limit.")
      }
      command={cairn("replication create", volume.value ? [volume.value] : [], options)}
      run={async () => {
        const subject = volume.value ? { volume: volume.value } : { tag: tag.value };
        const body = { ...subject, to: peer.value, every_seconds: seconds ?? 0, bandwidth_limit: bandwidth };
        const warnings = (await call(api.POST("/replications", { body }))).flatMap((it) => it.warnings ?? []);
        return withWarnings(`Started the replication to ${peer.value}.`, { warnings });
      }}
    >
      <Fields>
        <TextField label="Volume" {...volume} />
        <TextField label="Or every volume with this tag" placeholder="vm=web" {...tag} />
      </Fields>
      <PeerField {...peer} />
      <Fields>
        <TextField label="Interval" hint="From 10s." {...every} />
        <TextField label="Bandwidth limit" hint="Bytes per second for each volume, such as 10M." {...limit} />
      </Fields>
    </ActionDialog>
  );
}

function Group({ row }: { row: Row }) {
  return row.group && <p>This includes the other volumes of the virtual machine {row.group}.</p>;
}

function outcome([first]: Schemas["Switched"][]): string {
  const lost = first?.lost_after_ns ? ` Writes after ${dateTime(first.lost_after_ns / 1e9)} are lost here.` : "";
  const kept = first?.diverged ? ` Snapshot ${first.diverged} keeps the diverged data.` : "";
  return `Writable in ${first?.primary ?? "the other cluster"}.${lost}${kept}`;
}

function Test({ row }: { row: Row }) {
  const suffix = useField("-test");
  return (
    <ActionDialog
      title={`Test the recovery of ${row.volume}`}
      submit="Clone"
      command={cairn("replication test", [row.volume], { suffix: suffix.value })}
      run={async () => {
        const body = { volumes: [String(row.volume_id)], suffix: suffix.value };
        const clones = await call(api.POST("/replications/test", { body }));
        return `Created ${clones.map(({ volume }) => volume).join(", ")}.`;
      }}
    >
      <p>This clones the newest recovery point. Replication goes on.</p>
      <Group row={row} />
      <TextField label="Suffix of the clones' names" {...suffix} />
    </ActionDialog>
  );
}

function Failover({ row }: { row: Row }) {
  const force = useField(false);
  const to = row.role === "primary" ? row.peer : undefined;
  const since = row.point_ns ? dateTime(row.point_ns / 1e9) : "the newest recovery point";
  return (
    <ActionDialog
      title={`Fail over ${row.volume}`}
      submit="Fail over"
      loses={force.value && `What was written in ${row.peer} after ${since} will be missing here.`}
      confirmWord={force.value ? row.volume : undefined}
      command={cairn("replication failover", [row.volume], { to, force: force.value })}
      run={async () => {
        const body = { volumes: [String(row.volume_id)], to, force: force.value };
        return outcome(await call(api.POST("/replications/failover", { body })));
      }}
    >
      <p>The replica becomes writable, and the primary becomes its replica. Stop the clients of the volume first.</p>
      <Group row={row} />
      {row.role === "replica" && <Checkbox label={`Force it, because ${row.peer} is lost`} {...force} />}
    </ActionDialog>
  );
}

function Failback({ row }: { row: Row }) {
  const prepare = useField(false);
  return (
    <ActionDialog
      title={`Fail back ${row.volume}`}
      submit="Fail back"
      command={cairn("replication failback", [row.volume], { prepare: prepare.value })}
      run={async () => {
        const body = { volumes: [String(row.volume_id)], prepare: prepare.value };
        return outcome(await call(api.POST("/replications/failback", { body })));
      }}
    >
      <p>The volume returns to the cluster that it came from. A snapshot keeps what only that cluster had.</p>
      <Group row={row} />
      <Checkbox label="Only let the original volume catch up, and do not switch yet" {...prepare} />
    </ActionDialog>
  );
}

function End({ row }: { row: Row }) {
  const subject = row.tag ? `every volume with the tag ${row.tag}` : row.volume;
  return (
    <ActionDialog
      title={`End the replication of ${subject}`}
      submit="End"
      loses={`${row.peer} gets no more recovery points. It keeps those that it has.`}
      command={cairn("replication delete", row.tag ? [] : [row.volume], { tag: row.tag, to: row.peer })}
      run={async () => {
        const query = { ...(row.tag ? { tag: row.tag } : { volume: String(row.volume_id) }), to: row.peer };
        return withNotes("Ended the replication.", await call(api.DELETE("/replications", { params: { query } })));
      }}
    />
  );
}
