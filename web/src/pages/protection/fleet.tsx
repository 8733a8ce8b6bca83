// The tables of a multi-system manager. Its own console shows them, and so does that of each of its clusters.

import type { Schemas } from "../../api/client";
import { bytes, dateTime, latency, withLocalTimes } from "../../lib/format";
import { reportedHealth } from "../../lib/health";
import { Button } from "../../ui/Button";
import { None, Status } from "../../ui/display";
import { Empty, Panel } from "../../ui/layout";
import { State } from "../../ui/states";
import { type Columns, Table } from "../../ui/Table";
import { PairState } from "./Mirrors";

type Cluster = Schemas["ManagedCluster"];
type Side = Schemas["PairSide"];

const current = (cluster: Cluster) => (cluster.connected ? cluster.summary : undefined);

function clusterColumns(open?: (name: string) => void): Columns<Cluster> {
  return [
    {
      title: "Cluster",
      cell: ({ name, connected }) =>
        open ? (
          <Button label={`Open ${name}`} blocked={!connected && "It is not connected."} onClick={() => open(name)}>
            {name}
          </Button>
        ) : (
          name
        ),
    },
    {
      title: "Health",
      width: 130,
      cell: (row) =>
        row.connected ? <State state={reportedHealth(row.summary)} /> : <Status tone="bad">Unreachable</Status>,
    },
    { title: "Used", width: 170, cell: (row) => `${bytes(current(row)?.used)} of ${bytes(current(row)?.capacity)}` },
    { title: "Read", width: 90, kind: "number", cell: (row) => latency(current(row)?.read_latency_us) },
    { title: "Write", width: 90, kind: "number", cell: (row) => latency(current(row)?.write_latency_us) },
    { title: "Witness", width: 100, kind: "number", cell: (row) => latency(row.witness_round_trip_us) },
    {
      title: "Alerts",
      kind: "wrap",
      cell: (row) =>
        current(row)?.alerts.length ? (
          row.summary?.alerts.map((it, at) => <p key={at}>{withLocalTimes(it)}</p>)
        ) : (
          <None />
        ),
    },
  ];
}

const SIDES: Columns<Side> = [
  { title: "Volume", cell: (side) => side.volume },
  { title: "Mode", cell: ({ mode }) => (mode === "sync" ? "Synchronous" : "Asynchronous") },
  { title: "Reported by", cell: (side) => side.cluster },
  { title: "Direction", cell: ({ role, peer }) => (role === "primary" ? `To ${peer}` : `From ${peer}`) },
  { title: "State", cell: (side) => <PairState state={side.state} /> },
  { title: "Failover", cell: (side) => (side.automatic_failover ? "Automatic" : "Manual") },
];

export function Fleet({ overview, open }: { overview: Schemas["ManagerOverview"]; open?: (name: string) => void }) {
  const none = <Empty title="No cluster is registered">In each cluster, run cairn msm register.</Empty>;
  return (
    <>
      <Panel title={`Clusters of the group ${overview.group}`}>
        <Table
          label="Clusters"
          columns={clusterColumns(open)}
          rows={overview.clusters}
          rowKey={({ name }) => name}
          empty={none}
        />
      </Panel>
      <Panel title="Replication">
        <Table
          label="Sides of replications"
          columns={SIDES}
          rows={overview.pairs.flatMap(({ sides }) => sides)}
          rowKey={(side) => `${side.global_id} ${side.cluster} ${side.peer}`}
          empty={<Empty title="Nothing is replicated" />}
        />
      </Panel>
    </>
  );
}

const EVENTS: Columns<Schemas["WitnessEvent"]> = [
  { title: "Time", width: 200, cell: ({ time_ns }) => dateTime(time_ns / 1e9) },
  { title: "Event", kind: "wrap", cell: ({ text }) => text },
];

export function WitnessLog({ events }: { events: Schemas["WitnessEvent"][] }) {
  const empty = <Empty title="No events" />;
  return <Table label="Events of the witness" columns={EVENTS} rows={events} rowKey={({ id }) => id} empty={empty} />;
}
