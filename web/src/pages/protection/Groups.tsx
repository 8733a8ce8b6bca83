// The protection of whole virtual machines: their list, and a page for each.

import { useQuery } from "@tanstack/react-query";
import { Link } from "wouter";
import { type Schemas, api, call, everything, live } from "../../api/client";
import { volumeUrl } from "../../api/queries";
import { dateTime, duration, sentence } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { Figures, None, Notice, Status } from "../../ui/display";
import { Empty, Loaded, Page, Panel, PendingPage, dataOf } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { PairState, Switch } from "./Mirrors";
import { Failback, Failover, Test } from "./recovery";
import { POLLED, WhenNs } from "./shared";

type Group = Schemas["ProtectedGroup"];
type Disk = Schemas["GroupDisk"];

const PARENT: [string, string] = ["Replication", "/replication"];

const direction = ({ role, peer }: Disk) => (role === "primary" ? `To ${peer}` : `From ${peer}`);
const distinct = (texts: string[]) => [...new Set(texts)];
const lag = ({ lag_seconds }: Group | Disk) => (lag_seconds == null ? <None>Unknown</None> : duration(lag_seconds));
const target = ({ state, target_seconds }: Group) =>
  state === "stopped" ? <None /> : target_seconds ? duration(target_seconds) : "No loss";

const GROUPS: Columns<Group> = [
  { title: "Group", cell: ({ id, name }) => <Link href={`/replication/${encodeURIComponent(id)}`}>{name}</Link> },
  {
    title: "Disks",
    cell: ({ disks, unprotected }) => {
      const count = distinct(disks.map(({ volume }) => volume)).length;
      return unprotected.length > 0 ? <Status tone="warn">{count}, others unprotected</Status> : count;
    },
  },
  { title: "Direction", cell: ({ disks }) => distinct(disks.map(direction)).join(", ") },
  { title: "State", cell: ({ state }) => <PairState state={state} /> },
  { title: "Lag", width: 110, cell: lag },
  { title: "Target", width: 110, cell: target },
];

const DISKS: Columns<Disk> = [
  { title: "Volume", cell: (disk) => <Link href={volumeUrl(disk.volume_id)}>{disk.volume}</Link> },
  { title: "Direction", cell: direction },
  {
    title: "Protection",
    cell: ({ schedule }) =>
      !schedule ? "Mirror" : schedule.every_seconds ? `Every ${duration(schedule.every_seconds)}` : <None />,
  },
  { title: "Keep", width: 80, cell: ({ schedule }) => schedule?.keep || <None /> },
  {
    title: "State",
    kind: "wrap",
    cell: ({ state, error }) => (
      <>
        <PairState state={state} />
        {error && <p className="muted">{error}</p>}
      </>
    ),
  },
  { title: "Lag", width: 110, cell: lag },
];

const POINTS: Columns<Schemas["GroupPoint"]> = [
  { title: "Taken", cell: ({ point_ns }) => dateTime(point_ns / 1e9) },
  { title: "Name", cell: ({ name }) => name },
  { title: "Kept in", cell: ({ is_local, peers }) => (is_local ? ["This cluster", ...peers] : peers).join(", ") },
];

export function Groups() {
  const read = () => everything((page) => api.GET("/replications/groups", page));
  const empty = <Empty title="No protected groups">Volumes with the same tag vm fail over together.</Empty>;
  return (
    <Panel title="Groups">
      <Loaded query={useQuery(live(["protected-groups"], [], read, POLLED))}>
        {(rows) => (
          <Table label="Protected groups" columns={GROUPS} rows={rows} rowKey={({ id }) => id} empty={empty} />
        )}
      </Loaded>
    </Panel>
  );
}

export function GroupPage({ id }: { id: string }) {
  const read = () => call(api.GET("/replications/groups/{group}", { params: { path: { group: id } } }));
  const query = useQuery(live(["protected-groups", id], [], read, POLLED));
  const details = dataOf(query);
  if (!details) return <PendingPage title={id.replace(/^vm=/, "")} parent={PARENT} query={query} />;
  const { group, points, last_test, notes } = details;
  const isMirrored = group.disks.every(({ mode }) => mode === "sync");
  const excess = group.state === "stopped" ? 0 : (group.lag_seconds ?? 0) - group.target_seconds;
  const empty = (
    <Empty title="No recovery points">
      {isMirrored ? "A mirror has every write, and keeps no history." : "The disks have none in common yet."}
    </Empty>
  );
  return (
    <Page
      title={group.name}
      parent={PARENT}
      status={<PairState state={group.state} />}
      actions={<Actions {...details} />}
    >
      {group.unprotected.length > 0 && (
        <Notice tone="warn">Not protected, and left behind by a failover: {group.unprotected.join(", ")}.</Notice>
      )}
      {notes.map((note) => (
        <Notice key={note} tone="warn">
          {sentence(note)}
        </Notice>
      ))}
      <Panel title="Recovery">
        <div className="body">
          <Figures>
            {{
              Lag: lag(group),
              Target: target(group),
              "Over the target by": excess > 0 && duration(excess),
              "Last test": last_test ? <WhenNs ns={last_test.tested_ns} /> : "Never",
            }}
          </Figures>
        </div>
      </Panel>
      <Panel title="Disks">
        <Table
          label="Disks of the group"
          columns={DISKS}
          rows={group.disks}
          rowKey={(it) => `${it.volume_id} ${it.peer}`}
          empty={null}
        />
      </Panel>
      <Panel title="Recovery points">
        <Table label="Points of the group" columns={POINTS} rows={points} rowKey={({ name }) => name} empty={empty} />
      </Panel>
    </Page>
  );
}

/** Replicas and mirrors switch separately, so a machine that has both gets one more button. */
function Actions({ group, points }: Schemas["GroupDetails"]) {
  const rows = group.disks
    .filter(({ state }) => state !== "stopped" || group.state === "stopped")
    .map((disk) => ({ ...disk, group: group.id.startsWith("vm=") ? group.name : undefined }))
    // The oldest disk tells where the machine belongs.
    .sort((a, b) => a.volume_id - b.volume_id);
  const [replicated, mirrored] = ["async", "sync"].map((kind) => rows.find(({ mode }) => mode === kind));
  const row = replicated ?? mirrored;
  if (!row) return null;
  const peers = distinct(rows.filter((it) => it.volume_id === row.volume_id).map(({ peer }) => peer));
  const isAtHome = row.is_home === (row.role === "primary") && rows.every(({ state }) => state !== "diverged");
  const untestable =
    (row.role === "primary" &&
      `Run the test in ${peers.join(" or ")}, which has the ${replicated ? "replicas" : "secondaries"}.`) ||
    (replicated
      ? points.length === 0 && "There is no recovery point yet."
      : group.state !== "in-sync" && "A mirror is tested while it is in sync.");
  return (
    <>
      <Action needs="operator" blocked={untestable} dialog={<Test row={row} points={points} />}>
        Test
      </Action>
      <Action
        needs="operator"
        dialog={replicated ? <Failover row={row} points={points} peers={peers} /> : <Switch row={row} />}
      >
        Fail over
      </Action>
      <Action
        needs="operator"
        blocked={isAtHome && "It has not failed over."}
        dialog={replicated ? <Failback row={row} /> : <Switch row={row} />}
      >
        Fail back
      </Action>
      {replicated && mirrored && (
        <Action needs="operator" dialog={<Switch row={mirrored} />}>
          Switch mirrors over
        </Action>
      )}
    </>
  );
}
