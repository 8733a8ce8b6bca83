// iSCSI targets with their LUNs and sessions, and the CHAP accounts.

import { Link } from "wouter";
import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { bytes, errorText, plural } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { Facts, None, Status } from "../../ui/display";
import { Empty, Loaded, Page, Panel, PendingPage, dataOf } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { ConnectIscsi } from "./Connect";
import { Gateways } from "./Gateways";
import { Accounts } from "./IscsiAccounts";
import {
  AddLun,
  DeleteTarget,
  EditTarget,
  RemoveLun,
  StartTarget,
  StopTarget,
  type Target,
  targetUrl,
} from "./iscsiDialogs";
import { ExportTabs, POLLED, VolumeLink } from "./shared";

const PARENT: [string, string] = ["iSCSI exports", "/exports/iscsi"];

export const STATES = {
  running: <Status tone="ok">Running</Status>,
  no_gateway: <Status tone="warn">No gateway</Status>,
  stopped: <Status tone="idle">Stopped</Status>,
};

function access({ users, allow, loopback_only: isLoopback }: Target): string {
  return (
    [users && "CHAP", allow && "Allow-list"].filter(Boolean).join(", ") || (isLoopback ? "Loopback only" : "Anyone")
  );
}

const COLUMNS: Columns<Target> = [
  { title: "Target", width: 180, cell: ({ name }) => <Link href={targetUrl(name)}>{name}</Link> },
  { title: "State", width: 120, cell: ({ status }) => STATES[status] },
  { title: "IQN", cell: ({ iqn }) => <code>{iqn}</code> },
  { title: "Access", width: 130, cell: access },
  { title: "LUNs", width: 60, kind: "number", cell: ({ luns }) => luns.length },
  { title: "Sessions", width: 90, kind: "number", cell: ({ sessions }) => sessions.length },
];

const SESSION_COLUMNS: Columns<Schemas["IscsiSession"]> = [
  { title: "Initiator", cell: ({ initiator }) => <code>{initiator}</code> },
  { title: "Address", width: 220, cell: ({ address }) => address },
  { title: "CHAP user", width: 160, cell: ({ user }) => user ?? <None /> },
  { title: "Gateway", width: 90, kind: "number", cell: ({ gateway }) => gateway },
];

export function Iscsi() {
  const targets = useLive(
    ["iscsi", "targets"],
    ["exports"],
    () => everything((page) => api.GET("/iscsi/targets", page)),
    POLLED,
  );
  const create = (
    <Action needs="operator" primary dialog={<EditTarget />}>
      Create target
    </Action>
  );
  const empty = <Empty title="No targets">A target offers volumes to iSCSI initiators.</Empty>;
  return (
    <Page title="Exports" actions={create}>
      <ExportTabs />
      <Panel>
        <Loaded query={targets}>
          {(rows) => <Table label="Targets" columns={COLUMNS} rows={rows} rowKey={({ name }) => name} empty={empty} />}
        </Loaded>
      </Panel>
      <Accounts />
      <Gateways protocol="iscsi" />
    </Page>
  );
}

export function TargetPage({ name }: { name: string }) {
  const read = () => call(api.GET("/iscsi/targets/{name}", { params: { path: { name } } }));
  const query = useLive(["iscsi", "target", name], ["exports", "volumes"], read, POLLED);
  const target = dataOf(query);
  if (!target) return <PendingPage title={name} parent={PARENT} query={query} />;
  const isStopped = target.status === "stopped";
  const actions = (
    <>
      <Action needs="operator" dialog={isStopped ? <StartTarget name={target.name} /> : <StopTarget target={target} />}>
        {isStopped ? "Start" : "Stop"}
      </Action>
      <Action needs="viewer" dialog={<ConnectIscsi target={target} />}>
        Connect
      </Action>
      <Action needs="operator" dialog={<EditTarget target={target} />}>
        Access
      </Action>
      <Action
        needs="operator"
        danger
        blocked={!isStopped && "Stop the target first."}
        dialog={<DeleteTarget target={target} />}
      >
        Delete
      </Action>
    </>
  );
  const columns: Columns<Schemas["IscsiLun"]> = [
    { title: "LUN", width: 70, cell: ({ lun }) => lun },
    {
      title: "Volume",
      kind: "wrap",
      cell: (row) => (
        <>
          <VolumeLink {...row} />
          {row.error && <p className="muted">{errorText(row.error)}</p>}
        </>
      ),
    },
    {
      title: "State",
      width: 100,
      cell: ({ online }) => (
        <Status tone={online ? "ok" : isStopped ? "idle" : "warn"}>{online ? "Online" : "Offline"}</Status>
      ),
    },
    { title: "Size", width: 100, kind: "number", cell: ({ size }) => bytes(size) },
    { title: "Sector size", width: 100, kind: "number", cell: (row) => row.sector_size },
    { title: "Mode", width: 130, cell: (row) => (row.read_only ? "Read-only" : "Read-write") },
    {
      title: "Actions",
      kind: "actions",
      width: 100,
      cell: (row) => (
        <Action
          needs="operator"
          danger
          label={`Remove LUN ${row.lun}`}
          dialog={<RemoveLun name={target.name} row={row} />}
        >
          Remove
        </Action>
      ),
    },
  ];
  const add = (
    <Action needs="operator" dialog={<AddLun name={target.name} />}>
      Add LUN
    </Action>
  );
  const portals = target.addresses.map(({ address, host, up }) => `${address} on ${host}${up ? "" : " (down)"}`);
  return (
    <Page title={target.name} parent={PARENT} status={STATES[target.status]} actions={actions}>
      <section className="panel padded" aria-label="Details">
        <Facts>
          {{
            IQN: <code>{target.iqn}</code>,
            Portals: portals.join(", ") || (
              <None>
                None. Run <code>cairn iscsi serve</code> on a host.
              </None>
            ),
            Access: access(target),
            "CHAP accounts": target.users && (target.users.join(", ") || "None, so nobody is admitted"),
            "Allow-list": target.allow && (target.allow.join(", ") || "Empty, so nobody is admitted"),
          }}
        </Facts>
      </section>
      <Panel title="LUNs" aside={add}>
        <Table
          label="LUNs"
          columns={columns}
          rows={target.luns}
          rowKey={({ lun }) => lun}
          empty={<Empty title="No LUNs">Each LUN is one volume.</Empty>}
        />
      </Panel>
      <Panel
        title="Sessions"
        aside={target.sessions.length > 0 && <None>{plural(target.sessions.length, "session")}</None>}
      >
        <Table
          label="Sessions"
          columns={SESSION_COLUMNS}
          rows={target.sessions}
          rowKey={({ gateway, address }) => `${gateway} ${address}`}
          empty={<Empty title="No initiator is connected" />}
        />
      </Panel>
    </Page>
  );
}
