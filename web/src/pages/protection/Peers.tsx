// Other clusters, what is exported to and from them, and moves.

import { useQuery } from "@tanstack/react-query";
import { type Schemas, api, call, everything, live } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, capitalize, dateTime, exactSize, latency, parseRate } from "../../lib/format";
import { Action, ActionDialog, Dialog, openDialog } from "../../ui/dialogs";
import { Copyable, None, Status } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { POLLED, PeerField, ProtectionTabs, WhenNs, usePeerField, usePeers, withNotes } from "./shared";

type PeerExport = Schemas["PeerExport"];
type Move = Schemas["Move"];

const MEMBER = "As a member: each cluster can administer the other's volumes";
const NAME_HINT = "The default is the name of its cluster.";

const PEERS: Columns<Schemas["PeerInfo"]> = [
  { title: "Name", cell: ({ name }) => name },
  { title: "Kind", width: 100, cell: ({ member }) => (member ? "Member" : "Peer") },
  { title: "Location", cell: ({ location }) => location ?? <None /> },
  {
    title: "State",
    kind: "wrap",
    cell: ({ error }) => <Status tone={error ? "bad" : "ok"}>{error ? capitalize(error) : "Connected"}</Status>,
  },
  { title: "Round trip", width: 110, kind: "number", cell: (peer) => latency(peer.round_trip_us) },
  {
    title: "Limit",
    width: 110,
    kind: "number",
    cell: ({ bandwidth_limit }) => (bandwidth_limit ? `${bytes(bandwidth_limit)}/s` : <None />),
  },
  {
    title: "Actions",
    kind: "actions",
    width: 170,
    cell: ({ name, cluster_id, bandwidth_limit }) => (
      <>
        <Action needs="admin" label={`Limit the link to ${name}`} dialog={<LimitPeer {...{ name, bandwidth_limit }} />}>
          Limit
        </Action>
        <Action needs="admin" danger label={`Remove ${name}`} dialog={<RemovePeer {...{ name, cluster_id }} />}>
          Remove
        </Action>
      </>
    ),
  },
];

const EXPORTS: Columns<PeerExport> = [
  { title: "Name", cell: ({ name }) => name },
  { title: "Direction", cell: ({ direction, peer }) => (direction === "out" ? `To ${peer}` : `From ${peer}`) },
  { title: "Access", cell: (row) => `${row.read_only ? "Read-only" : "Read-write"}${row.moving ? ", moving" : ""}` },
  {
    title: "Actions",
    kind: "actions",
    width: 110,
    cell: (row) =>
      row.direction === "out" && (
        <Action needs="operator" danger label={`Withdraw ${row.name}`} dialog={<Withdraw row={row} />}>
          Withdraw
        </Action>
      ),
  },
];

const MOVES: Columns<Move> = [
  { title: "Volume", cell: ({ volume }) => volume },
  { title: "To", cell: ({ to }) => to },
  { title: "State", kind: "wrap", cell: ({ state, error }) => `${capitalize(state)}${error ? `: ${error}` : ""}` },
  { title: "Sent", width: 110, kind: "number", cell: (row) => bytes(row.sent_bytes) },
  { title: "Started", width: 130, cell: (row) => <WhenNs ns={row.started_ns} /> },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: (row) =>
      row.state === "copying" && (
        <Action needs="operator" label={`Cancel the move of ${row.volume}`} dialog={<CancelMove row={row} />}>
          Cancel
        </Action>
      ),
  },
];

export function Peers() {
  const readExports = () => everything((page) => api.GET("/peer-exports", page));
  const readMoves = () => everything((page) => api.GET("/moves", page));
  const actions = (
    <>
      <Action needs="admin" dialog={<AddPeer />}>
        Accept invitation
      </Action>
      <Action needs="admin" primary dialog={<Invite />}>
        Invite a cluster
      </Action>
    </>
  );
  const share = (
    <Action needs="operator" dialog={<Export />}>
      Export
    </Action>
  );
  const move = (
    <Action needs="operator" dialog={<StartMove />}>
      Move a volume
    </Action>
  );
  const none = <Empty title="No peers">A peer is another cluster. Both need a running bridge.</Empty>;
  return (
    <Page title="Data protection" actions={actions}>
      <ProtectionTabs />
      <Panel>
        <Loaded query={usePeers()}>
          {(rows) => <Table label="Peers" columns={PEERS} rows={rows} rowKey={({ name }) => name} empty={none} />}
        </Loaded>
      </Panel>
      <Panel title="Exports between clusters" aside={share}>
        <Loaded query={useQuery(live(["peer-exports"], [], readExports, POLLED))}>
          {(rows) => (
            <Table
              label="Exports"
              columns={EXPORTS}
              rows={rows}
              rowKey={(row) => `${row.global_id} ${row.peer}`}
              empty={<Empty title="No exports" />}
            />
          )}
        </Loaded>
      </Panel>
      <Panel title="Moves" aside={move}>
        <Loaded query={useQuery(live(["moves"], [], readMoves, POLLED))}>
          {(rows) => (
            <Table
              label="Moves out of this cluster"
              columns={MOVES}
              rows={rows}
              rowKey={(row) => String(row.volume_id)}
              empty={<Empty title="No moves" />}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

function Invite() {
  const name = useField("");
  const member = useField(false);
  return (
    <ActionDialog
      title="Invite a cluster"
      submit="Create token"
      command={cairn("peer invite", [], { name: name.value, member: member.value })}
      run={async () => {
        const body = { name: name.value || undefined, member: member.value };
        const { token, expires_ns } = await call(api.POST("/peer-invitations", { body }));
        openDialog(
          <Dialog title="The invitation">
            <p>
              Accept it in the other cluster. It is shown only now, and works once until {dateTime(expires_ns / 1e9)}.
            </p>
            <Copyable text={token} />
          </Dialog>,
        );
        return undefined;
      }}
    >
      <TextField label="Name of the peer" hint={NAME_HINT} {...name} />
      <Checkbox label={MEMBER} {...member} />
    </ActionDialog>
  );
}

function AddPeer() {
  const token = useField("");
  const name = useField("");
  const member = useField(false);
  return (
    <ActionDialog
      title="Accept an invitation"
      submit="Accept"
      blocked={token.value === "" && "Enter the token."}
      command={cairn("peer create", ["TOKEN"], { name: name.value, member: member.value })}
      run={async () => {
        const body = { token: token.value, name: name.value || undefined, member: member.value };
        return `Added peer ${(await call(api.POST("/peers", { body }))).name}.`;
      }}
    >
      <TextField label="Token" type="password" {...token} />
      <TextField label="Name of the peer" hint={NAME_HINT} {...name} />
      <Checkbox label={MEMBER} {...member} />
    </ActionDialog>
  );
}

function LimitPeer(peer: Pick<Schemas["PeerInfo"], "name" | "bandwidth_limit">) {
  const { name } = peer;
  const limit = useField(exactSize(peer.bandwidth_limit ?? 0));
  const rate = limit.value ? parseRate(limit.value) : undefined;
  return (
    <ActionDialog
      title={`Limit the link to ${name}`}
      submit="Set"
      blocked={rate === undefined && "Enter a limit."}
      edits={rate ?? null}
      command={cairn("peer set", [name], { "bandwidth-limit": limit.value })}
      seen={seenAt("/peers", peer, "name", "bandwidth_limit")}
      run={async (headers) => {
        await call(
          api.PATCH("/peers/{name}", { params: { path: { name } }, body: { bandwidth_limit: rate ?? 0 }, headers }),
        );
        return `Changed the limit of the link to ${name}.`;
      }}
    >
      <p>Replications and the catch-ups of mirrors share it. The writes of a mirror do not count.</p>
      <TextField label="Bandwidth limit" hint="Bytes per second, such as 10M, or 0 for none." {...limit} />
    </ActionDialog>
  );
}

function RemovePeer(peer: { name: string; cluster_id: string }) {
  const { name } = peer;
  return (
    <ActionDialog
      title={`Remove peer ${name}`}
      submit="Remove"
      loses="Replication and exports in both directions end at once, also for attached clients. Replicas stay."
      confirmWord={name}
      command={cairn("peer delete", [name])}
      seen={seenAt("/peers", peer, "name", "cluster_id")}
      run={async (headers) => {
        const removed = await call(api.DELETE("/peers/{name}", { params: { path: { name } }, headers }));
        return withNotes(`Removed peer ${name}.`, removed);
      }}
    />
  );
}

function Export() {
  const name = useField("");
  const peer = usePeerField();
  const readOnly = useField(false);
  return (
    <ActionDialog
      title="Export to a peer"
      submit="Export"
      blocked={(!peer.value && "Add a peer first.") || (!name.value && "Enter a volume or a snapshot.")}
      command={cairn("export create", [name.value || "VOLUME"], { to: peer.value, "read-only": readOnly.value })}
      run={async () => {
        await call(
          api.POST("/peer-exports", { body: { name: name.value, to: peer.value, read_only: readOnly.value } }),
        );
        return `Exported ${name.value} to ${peer.value}.`;
      }}
    >
      <TextField label="Volume or snapshot" placeholder="vm1 or vm1@monday" {...name} />
      <PeerField {...peer} />
      <Checkbox label="Read-only" {...readOnly} />
    </ActionDialog>
  );
}

function Withdraw({ row }: { row: PeerExport }) {
  const { name, peer } = row;
  return (
    <ActionDialog
      title={`Withdraw ${name} from ${peer}`}
      submit="Withdraw"
      loses="Clients that use it there get I/O errors."
      command={cairn("export delete", [name], { to: peer })}
      seen={seenAt("/peer-exports", row, "name", "global_id", "peer", "direction")}
      run={async (headers) => {
        const query = { name, to: peer };
        return withNotes(`Withdrew ${name}.`, await call(api.DELETE("/peer-exports", { params: { query }, headers })));
      }}
    />
  );
}

function StartMove() {
  const volume = useField("");
  const peer = usePeerField();
  return (
    <ActionDialog
      title="Move a volume to a peer"
      submit="Move"
      blocked={(!peer.value && "Add a peer first.") || (!volume.value && "Enter a volume.")}
      command={cairn("volume move", [volume.value || "VOLUME"], { to: peer.value })}
      run={async () => {
        await call(api.POST("/moves", { body: { volume: volume.value, to: peer.value } }));
        return `Started to move ${volume.value}.`;
      }}
    >
      <p>It takes its snapshots along, and may stay in use.</p>
      <TextField label="Volume" {...volume} />
      <PeerField {...peer} />
    </ActionDialog>
  );
}

function CancelMove({ row }: { row: Move }) {
  return (
    <ActionDialog
      title={`Cancel the move of ${row.volume}`}
      submit="Cancel the move"
      command={cairn("volume move", [row.volume], { cancel: true })}
      run={async () => {
        await call(api.DELETE("/moves/{volume}", { params: { path: { volume: String(row.volume_id) } } }));
        return `Volume ${row.volume} stays here.`;
      }}
    >
      <p>The volume stays here with all its data. Clients in {row.to} lose access to it.</p>
    </ActionDialog>
  );
}
