// NVMe/TCP subsystems with their namespaces and hosts, and the gateways that serve them.

import { Link } from "wouter";
import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { bytes, plural } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { Facts, None, Status } from "../../ui/display";
import { Empty, Loaded, Page, Panel, PendingPage, dataOf } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { ConnectNvme } from "./Connect";
import { Gateways, useGatewaysOf } from "./Gateways";
import {
  AddNamespace,
  DeleteSubsystem,
  EditSubsystem,
  RemoveNamespace,
  SetRunning,
  SetSecrets,
  type Subsystem,
  subsystemUrl,
} from "./nvmeDialogs";
import { ExportTabs, VolumeLink } from "./shared";

const PARENT: [string, string] = ["NVMe/TCP exports", "/exports/nvme"];

export function useGateways() {
  return useGatewaysOf("nvme");
}

export function Running({ running }: Subsystem) {
  const gateways = useGateways().data;
  if (!running) return <Status tone="idle">Stopped</Status>;
  return gateways?.every(({ up }) => !up) ? (
    <Status tone="warn">No gateway</Status>
  ) : (
    <Status tone="ok">Running</Status>
  );
}

function access({ allow_any_host: any, hosts }: Subsystem): string {
  return any ? "Any host" : hosts.length > 0 ? plural(hosts.length, "host") : "Loopback only";
}

const COLUMNS: Columns<Subsystem> = [
  { title: "Subsystem", width: 200, cell: ({ name }) => <Link href={subsystemUrl(name)}>{name}</Link> },
  { title: "State", width: 120, cell: (row) => <Running {...row} /> },
  { title: "NQN", cell: ({ nqn }) => <code>{nqn}</code> },
  { title: "Access", width: 130, cell: access },
  { title: "Namespaces", width: 110, kind: "number", cell: ({ namespaces }) => namespaces.length },
];

export function Nvme() {
  const subsystems = useLive(["nvme", "subsystems"], ["exports"], () =>
    everything((page) => api.GET("/nvme/subsystems", page)),
  );
  const create = (
    <Action needs="operator" primary dialog={<EditSubsystem />}>
      Create subsystem
    </Action>
  );
  const empty = <Empty title="No subsystems">A subsystem offers volumes to NVMe/TCP hosts.</Empty>;
  return (
    <Page title="Exports" actions={create}>
      <ExportTabs />
      <Panel>
        <Loaded query={subsystems}>
          {(rows) => (
            <Table label="Subsystems" columns={COLUMNS} rows={rows} rowKey={({ name }) => name} empty={empty} />
          )}
        </Loaded>
      </Panel>
      <Gateways protocol="nvme" />
    </Page>
  );
}

export function SubsystemPage({ name }: { name: string }) {
  const read = () => call(api.GET("/nvme/subsystems/{name}", { params: { path: { name } } }));
  const query = useLive(["nvme", "subsystem", name], ["exports", "volumes"], read);
  const addresses = useGateways().data?.flatMap((gateway) => (gateway.up ? gateway.addresses : []));
  const subsystem = dataOf(query);
  if (!subsystem) return <PendingPage title={name} parent={PARENT} query={query} />;
  const actions = (
    <>
      <Action needs="operator" dialog={<SetRunning subsystem={subsystem} />}>
        {subsystem.running ? "Stop" : "Start"}
      </Action>
      <Action needs="viewer" dialog={<ConnectNvme subsystem={subsystem} />}>
        Connect
      </Action>
      <Action needs="operator" dialog={<SetSecrets subsystem={subsystem} />}>
        New secrets
      </Action>
      <Action needs="operator" dialog={<EditSubsystem subsystem={subsystem} />}>
        Access
      </Action>
      <Action
        needs="operator"
        danger
        blocked={subsystem.running && "Stop the subsystem first."}
        dialog={<DeleteSubsystem subsystem={subsystem} />}
      >
        Delete
      </Action>
    </>
  );
  const columns: Columns<Schemas["NvmeNamespace"]> = [
    { title: "Id", width: 70, cell: ({ id }) => id },
    { title: "Volume", cell: (row) => <VolumeLink {...row} /> },
    { title: "Size", width: 100, kind: "number", cell: ({ size }) => bytes(size) },
    { title: "Block size", width: 100, kind: "number", cell: (row) => row.block_size },
    { title: "Mode", width: 130, cell: (row) => (row.read_only ? "Read-only" : "Read-write") },
    {
      title: "Actions",
      kind: "actions",
      width: 100,
      cell: (row) => (
        <Action
          needs="operator"
          danger
          label={`Remove namespace ${row.id}`}
          dialog={<RemoveNamespace name={subsystem.name} row={row} />}
        >
          Remove
        </Action>
      ),
    },
  ];
  const add = (
    <Action needs="operator" dialog={<AddNamespace name={subsystem.name} />}>
      Add namespace
    </Action>
  );
  const empty = <Empty title="No namespaces">Each namespace is one volume.</Empty>;
  return (
    <Page title={subsystem.name} parent={PARENT} status={<Running {...subsystem} />} actions={actions}>
      <section className="panel padded" aria-label="Details">
        <Facts>
          {{
            NQN: <code>{subsystem.nqn}</code>,
            Serial: <code>{subsystem.serial}</code>,
            Addresses: addresses?.join(", ") || <None />,
            Authentication: subsystem.has_secret ? "DH-HMAC-CHAP" : "None",
            "Allowed hosts":
              subsystem.allow_any_host || subsystem.hosts.length === 0
                ? access(subsystem)
                : subsystem.hosts.map((host) => (
                    <div key={host}>
                      <code>{host}</code>
                    </div>
                  )),
          }}
        </Facts>
      </section>
      <Panel title="Namespaces" aside={add}>
        <Table label="Namespaces" columns={columns} rows={subsystem.namespaces} rowKey={({ id }) => id} empty={empty} />
      </Panel>
    </Page>
  );
}
