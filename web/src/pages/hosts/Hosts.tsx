// The failure-domain tree with the state and fill of every disk, and the metadata servers.

import type { ReactNode } from "react";
import { Link } from "wouter";
import { type Schemas, api, everything, useLive } from "../../api/client";
import { diskUrl, hostUrl, useHosts, useRates } from "../../api/queries";
import { useRateColumns } from "../../charts/rates";
import { useChoice, useParameter } from "../../lib/browser";
import { bytes, capitalize, count, plural } from "../../lib/format";
import { Segments } from "../../ui/Button";
import { Action } from "../../ui/dialogs";
import { Badge, Meter, None, Status } from "../../ui/display";
import { Search } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { State } from "../../ui/states";
import { type Columns, Table } from "../../ui/Table";
import { Invite } from "../security/Invite";
import { AddDisk } from "./AddDisk";
import { MetadataBackupAction } from "./downloads";
import { DrainHostAction, DrainedHosts } from "./drains";
import { Drives } from "./Drives";
import { Network } from "./Network";
import { RemoveMetadataServer } from "./RemoveMetadataServer";
import { Services } from "./Services";
import { LEVELS, type Node, type Server, diskName, isDown, sum, treeOf } from "./tree";

const FLAGS: Record<string, string> = {
  H: "I/O error",
  h: "Checksum error",
  T: "Timeout",
  R: "Directory missing",
  S: "Journal lost",
};
const VIEWS = { disks: "Disks", hosts: "Hosts only", problems: "Problems" };

export function Hosts() {
  const hosts = useHosts();
  const search = useParameter("search").toLowerCase();
  const [view, setView] = useChoice("show", ["disks", "hosts", "problems"]);
  const isWanted = (server: Server) =>
    (view !== "problems" || server.state !== "active" || server.flags !== "" || Boolean(server.probation)) &&
    [diskName(server.id), server.host, server.addr, ...LEVELS.map((level) => server[level])].some((text) =>
      text.toLowerCase().includes(search),
    );
  // Rows are filtered after the tree is built, so that the sums still cover every disk.
  const isShown = (node: Node) => node.servers.some(isWanted) && !(view === "hosts" && node.server);
  const disks = hosts.data?.flatMap(({ servers }) => servers);
  const empty =
    disks?.length === 0 ? (
      <Empty title="No disks yet">
        The cluster cannot store data. Add a disk here, or with <code>cairn disk create DEVICE</code> on a host.
      </Empty>
    ) : (
      <Empty title={search ? "No host or disk matches" : "No disk has a problem"} />
    );
  const actions = (
    <>
      <DrainHostAction />
      <Action needs="admin" dialog={<Invite />}>
        Invite a host
      </Action>
      <Action needs="admin" primary dialog={<AddDisk />}>
        Add a disk
      </Action>
    </>
  );
  return (
    <Page title="Hosts and disks" actions={actions}>
      <div className="row">
        <Search name="search" label="Search hosts and disks" />
        <Segments label="Show" value={view} options={VIEWS} onChange={setView} />
        <span className="muted push">
          {disks && `${plural(hosts.data?.length ?? 0, "host")}, ${plural(disks.length, "disk")}`}
        </span>
      </div>
      <Panel>
        <Loaded query={hosts}>{(all) => <Tree nodes={treeOf(all).filter(isShown)} empty={empty} />}</Loaded>
      </Panel>
      <DrainedHosts />
      <MetadataServers />
      <Network />
      <Services />
      <Drives />
    </Page>
  );
}

export function Tree({ nodes, empty }: { nodes: Node[]; empty: ReactNode }) {
  const rates = useRateColumns<Node>("disk", ({ server }) => server?.id);
  const names = nodes.flatMap(({ host }) => host?.name ?? []).sort();
  const repeated = new Set(names.filter((name, index) => name === names[index + 1]));
  const columns: Columns<Node> = [
    { title: "Name", cell: (node) => <Name node={node} isAmbiguous={repeated.has(node.name)} /> },
    {
      title: "State",
      width: 180,
      cell: ({ server, servers }) => (server ? <DiskState server={server} /> : <GroupState servers={servers} />),
    },
    {
      title: "Fill",
      width: 140,
      cell: ({ name, servers }) => (
        <Meter label={`Fill of ${name}`} value={sum(servers, "used")} total={sum(servers, "capacity")} />
      ),
    },
    { title: "Used", width: 84, kind: "number", cell: ({ servers }) => bytes(sum(servers, "used")) },
    { title: "Capacity", width: 84, kind: "number", cell: ({ servers }) => bytes(sum(servers, "capacity")) },
    { title: "Replicas", width: 84, kind: "number", cell: ({ servers }) => count(sum(servers, "chunks")) },
    rates.iops,
    { ...rates.latency, width: 92 },
  ];
  const rowClass = ({ server }: Node) => (server ? undefined : "group");
  return (
    <Table label="Disks" columns={columns} rows={nodes} rowKey={({ key }) => key} rowClass={rowClass} empty={empty} />
  );
}

function Name({ node: { depth, level, name, host, server }, isAmbiguous }: { node: Node; isAmbiguous: boolean }) {
  return (
    <span style={{ paddingLeft: Math.max(0, depth - 1) * 21 }}>
      {depth > 0 && <span className="branch" />}
      {server ? (
        <>
          <Link href={diskUrl(server.id)}>{name}</Link> <span className="aside">tier {server.tier}</span>
        </>
      ) : host ? (
        <>
          <Link href={hostUrl(host.id)}>{name}</Link>{" "}
          {isAmbiguous && <code className="aside">…{host.id.slice(-6)}</code>}
        </>
      ) : (
        `${capitalize(level)} ${name}`
      )}
    </span>
  );
}

export function DiskState({ server }: { server: Server }) {
  return (
    <span className="row">
      <State state={server.state} />
      {server.draining && server.state !== "draining" && <Badge>Draining</Badge>}
      {server.probation && <Badge tone="warn">{capitalize(server.probation)}, on probation</Badge>}
      {[...server.flags].map(
        (flag) =>
          FLAGS[flag] && (
            <Badge key={flag} tone="warn">
              {FLAGS[flag]}
            </Badge>
          ),
      )}
    </span>
  );
}

export function GroupState({ servers }: { servers: Server[] }) {
  const down = servers.filter(isDown).length;
  if (down === 0) return <None>{plural(servers.length, "disk")}</None>;
  return (
    <Status
      tone={down === servers.length ? "bad" : "warn"}
    >{`${down} of ${plural(servers.length, "disk")} down`}</Status>
  );
}

const MDS_COLUMNS: Columns<Schemas["MetadataServer"]> = [
  { title: "Name", width: 130, cell: ({ id }) => `MDS#${id}` },
  {
    title: "State",
    width: 240,
    cell: ({ state, no_room }) => (
      <span className="row">
        <State state={state} />
        {no_room && <Badge tone="warn">Disk nearly full</Badge>}
      </span>
    ),
  },
  { title: "Address", width: 200, cell: ({ addr }) => addr },
  { title: "Directory", cell: ({ repository }) => <code>{repository}</code> },
];

function MetadataServers() {
  const read = () => everything((page) => api.GET("/metadata-servers", page));
  const rates = useRates("mds");
  const columns = (all: Schemas["MetadataServer"][]): typeof MDS_COLUMNS => [
    ...MDS_COLUMNS,
    { title: "Take-overs", kind: "number", width: 100, cell: ({ id }) => count(rates?.get(String(id))?.take_overs) },
    {
      title: "Actions",
      kind: "actions",
      width: 100,
      cell: (server) => (
        <Action
          needs="admin"
          danger
          label={`Remove MDS#${server.id}`}
          blocked={
            !all.some(({ id, voter }) => voter && id !== server.id) && "The last metadata server cannot be removed."
          }
          dialog={<RemoveMetadataServer server={server} all={all} />}
        >
          Remove
        </Action>
      ),
    },
  ];
  return (
    <Panel title="Metadata servers" aside={<MetadataBackupAction />}>
      <Loaded query={useLive(["metadata-servers"], ["cluster", "servers"], read)}>
        {(rows) => (
          <Table label="Metadata servers" columns={columns(rows)} rows={rows} rowKey={({ id }) => id} empty={null} />
        )}
      </Loaded>
    </Panel>
  );
}
