// The NFSv4 clients, their locks, and the dialog that evicts one.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS } from "../../api/queries";
import { route, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { count, plural } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { When } from "../../ui/display";
import { Empty, Loaded, Panel, dataOf } from "../../ui/layout";
import { State } from "../../ui/states";
import { type Columns, Table } from "../../ui/Table";

type Client = Schemas["NfsClient"];
type Lock = Client["locks"][number] & { key: string; client: Client };

const LOCKS_SHOWN_MAX = 500;

// A client chooses its own name, so actions name it by its address.
function Evict({ client }: { client: Client }) {
  const { id, address, locks } = client;
  return (
    <ActionDialog
      title={`Evict the client at ${address}`}
      submit="Evict"
      loses={`It loses its open files and ${plural(locks.length, "lock")}, and programs that use them may fail.`}
      command={cairn("nfs client evict", [id])}
      seen={seenAt(route`/nfs/clients/${id}`, client, "id", "address", "state")}
      run={async (headers) => {
        await call(api.DELETE("/nfs/clients/{id}", { params: { path: { id } }, headers }));
        return `Evicted the client at ${address}.`;
      }}
    />
  );
}

const CLIENT_COLUMNS: Columns<Client> = [
  { title: "Address", cell: ({ address }) => <code>{address}</code> },
  { title: "Name", cell: ({ name }) => <bdi title={name}>{name}</bdi> },
  { title: "Server", cell: ({ server }) => server },
  { title: "State", width: 130, cell: ({ state }) => <State state={state} /> },
  { title: "Since", width: 130, cell: ({ since }) => <When seconds={since} /> },
  { title: "Locks", width: 80, cell: ({ locks }) => count(locks.length) },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: (row) => (
      <Action needs="operator" danger label={`Evict the client at ${row.address}`} dialog={<Evict client={row} />}>
        Evict
      </Action>
    ),
  },
];

const LOCK_COLUMNS: Columns<Lock> = [
  { title: "File", cell: ({ path, inode }) => (path ? <code>{path}</code> : `Inode ${inode}`) },
  { title: "Client", cell: ({ client }) => <code>{client.address}</code> },
  { title: "Mode", width: 110, cell: ({ exclusive }) => (exclusive ? "Exclusive" : "Shared") },
  { title: "Bytes", cell: ({ start, end }) => `${start} to ${end ?? "the end"}` },
];

export function NfsClients() {
  const read = () => everything((page) => api.GET("/nfs/clients", page));
  // Locks change too often to be announced.
  const clients = useLive(["nfs", "clients"], ["exports"], read, { refetchInterval: GAUGE_PERIOD_MS });
  const locks = (dataOf(clients) ?? []).flatMap((client) =>
    client.locks.map((lock, index) => ({ ...lock, client, key: `${client.id}/${index}` })),
  );
  const shown = locks.slice(0, LOCKS_SHOWN_MAX);
  const empty = <Empty title="No NFSv4 clients">Clients of version 3 have no state, and are not listed.</Empty>;
  return (
    <>
      <Panel title="Clients">
        <Loaded query={clients}>
          {(rows) => (
            <Table label="NFS clients" columns={CLIENT_COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />
          )}
        </Loaded>
      </Panel>
      {locks.length > 0 && (
        <Panel
          title="Locks"
          aside={shown.length < locks.length && `The first ${shown.length} of ${count(locks.length)}`}
        >
          <Table label="NFS locks" columns={LOCK_COLUMNS} rows={shown} rowKey={({ key }) => key} empty={null} />
        </Panel>
      )}
    </>
  );
}
