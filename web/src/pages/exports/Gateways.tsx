// The iSCSI or NVMe/TCP gateways, and the removal of a retired one.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Status } from "../../ui/display";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { POLLED } from "./shared";

type Protocol = "iscsi" | "nvme";
type Gateway = Schemas["NvmeGateway"];

export function useGatewaysOf(protocol: Protocol) {
  return useLive(
    [protocol, "gateways"],
    ["exports", "clients"],
    () =>
      everything((page) => (protocol === "iscsi" ? api.GET("/iscsi/gateways", page) : api.GET("/nvme/gateways", page))),
    POLLED,
  );
}

function RemoveGateway({ protocol, gateway }: { protocol: Protocol; gateway: Gateway }) {
  const { port, host } = gateway;
  const request = { params: { path: { port } } };
  const isIscsi = protocol === "iscsi";
  return (
    <ActionDialog
      title={`Remove gateway ${port} on ${host}`}
      submit="Remove"
      command={isIscsi ? cairn("iscsi gateway delete", [String(port)]) : cairn("nvme gateway delete", [String(port)])}
      run={async () => {
        await call(
          isIscsi ? api.DELETE("/iscsi/gateways/{port}", request) : api.DELETE("/nvme/gateways/{port}", request),
        );
        return `Removed gateway ${port}.`;
      }}
    >
      <p>New attachments no longer get its addresses. It returns if it starts again.</p>
    </ActionDialog>
  );
}

export function Gateways({ protocol }: { protocol: Protocol }) {
  const columns: Columns<Gateway> = [
    { title: "Host", width: 200, cell: ({ host }) => host },
    { title: "State", width: 120, cell: ({ up }) => <Status tone={up ? "ok" : "bad"}>{up ? "Up" : "Down"}</Status> },
    { title: "Addresses", cell: ({ addresses }) => addresses.join(", ") },
    { title: "Port id", width: 110, kind: "number", cell: ({ port }) => port },
    {
      title: "Actions",
      kind: "actions",
      width: 100,
      cell: (gateway) =>
        !gateway.up && (
          <Action
            needs="operator"
            label={`Remove gateway ${gateway.port}`}
            dialog={<RemoveGateway protocol={protocol} gateway={gateway} />}
          >
            Remove
          </Action>
        ),
    },
  ];
  const empty = (
    <Empty title="No gateways">
      Run <code>cairn {protocol} serve</code> on one host, or on several for multipath.
    </Empty>
  );
  return (
    <Panel title="Gateways">
      <Loaded query={useGatewaysOf(protocol)}>
        {(rows) => <Table label="Gateways" columns={columns} rows={rows} rowKey={({ port }) => port} empty={empty} />}
      </Loaded>
    </Panel>
  );
}
