// Client sessions: mounts, exports, agents and services.

import { Link } from "wouter";
import { type Schemas, api, call } from "../api/client";
import { clientUrl, useClients } from "../api/queries";
import { seenAt } from "../api/seen";
import { Performance } from "../charts/Performance";
import { useRateColumns } from "../charts/rates";
import { useParameter } from "../lib/browser";
import { cairn } from "../lib/command";
import { count, plural } from "../lib/format";
import { ROOT, navigate } from "../lib/root";
import { Action, ActionDialog } from "../ui/dialogs";
import { Facts } from "../ui/display";
import { Search } from "../ui/fields";
import { Empty, Loaded, Page, Panel, PendingPage } from "../ui/layout";
import { type Columns, Table } from "../ui/Table";

type Client = Schemas["Client"];

const PARENT: [string, string] = ["Clients", "/clients"];

export function Clients() {
  const clients = useClients();
  const search = useParameter("search").toLowerCase();
  const rates = useRateColumns<Client>("client", ({ id }) => id);
  const columns: Columns<Client> = [
    { title: "Client", width: 110, cell: ({ id }) => <Link href={clientUrl(id)}>CL#{id}</Link> },
    { title: "Host", width: 160, cell: ({ host }) => host },
    { title: "Purpose", cell: ({ purpose }) => purpose },
    { title: "Leases", width: 70, kind: "number", cell: ({ leases }) => count(leases) },
    rates.iops,
    rates.bandwidth,
    rates.latency,
    { title: "Actions", kind: "actions", width: 100, cell: (client) => <RevokeAction client={client} /> },
  ];
  const isShown = ({ id, host, purpose }: Client) => `cl#${id} ${host} ${purpose}`.toLowerCase().includes(search);
  const empty = <Empty title={search ? "No client matches" : "No clients are connected"} />;
  return (
    <Page title="Clients">
      <div className="row">
        <Search name="search" label="Search clients" />
        <span className="muted push">{clients.data && plural(clients.data.length, "client")}</span>
      </div>
      <Panel>
        <Loaded query={clients}>
          {(all) => (
            <Table label="Clients" columns={columns} rows={all.filter(isShown)} rowKey={({ id }) => id} empty={empty} />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

export function ClientPage({ id }: { id: string }) {
  const clients = useClients();
  const title = `CL#${id}`;
  if (!clients.data) return <PendingPage title={title} parent={PARENT} query={clients} />;
  const client = clients.data.find((other) => String(other.id) === id);
  if (!client) {
    return (
      <Page title={title} parent={PARENT}>
        <Panel>
          <Empty title="This client is not connected">
            Its session has ended. A client that starts again gets a new id.
          </Empty>
        </Panel>
      </Page>
    );
  }
  return (
    <Page title={title} parent={PARENT} actions={<RevokeAction client={client} />}>
      <Panel title="Details">
        <div className="body">
          <Facts>{{ Host: client.host, Purpose: client.purpose, Leases: count(client.leases) }}</Facts>
        </div>
      </Panel>
      <Performance scope="client" id={id} />
    </Page>
  );
}

function RevokeAction({ client }: { client: Client }) {
  return (
    <Action needs="admin" danger label={`Revoke CL#${client.id}`} dialog={<Revoke client={client} />}>
      Revoke
    </Action>
  );
}

function Revoke({ client: { id, host, purpose, leases } }: { client: Client }) {
  return (
    <ActionDialog
      title={`Revoke CL#${id}`}
      submit="Revoke"
      loses={`Writes that it has not flushed may be lost. All its I/O fails until it is restarted, and it gives up ${plural(leases, "lease")}.`}
      command={cairn("client delete", [id])}
      seen={seenAt("/clients", { id, host, purpose }, "id", "host", "purpose")}
      run={async (headers) => {
        const revoked = await call(api.DELETE("/clients/{id}", { params: { path: { id } }, headers }));
        const missed = revoked.unreachable_servers.map((server) => `CS#${server}`).join(", ");
        if (location.pathname === ROOT + clientUrl(id)) navigate("/clients", { replace: true });
        return `Revoked CL#${id}.${missed && ` These disks are unreachable and have not fenced it: ${missed}.`}`;
      }}
    >
      <p>
        This ends the session of <strong>{purpose}</strong> on <strong>{host}</strong> by force and fences it.
      </p>
    </ActionDialog>
  );
}
