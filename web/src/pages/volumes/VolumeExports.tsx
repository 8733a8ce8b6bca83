// What exports a volume, and to whom.

import type { ReactNode } from "react";
import { Link } from "wouter";
import type { Schemas } from "../../api/client";
import { clientUrl } from "../../api/queries";
import { errorText, sentence } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { None, Status } from "../../ui/display";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { ConnectIscsi, ConnectNvme } from "../exports/Connect";
import { ExportVolume, useVolumeExports } from "../exports/ExportVolume";
import { STATES } from "../exports/Iscsi";
import { targetUrl } from "../exports/iscsiDialogs";
import { Running } from "../exports/Nvme";
import { subsystemUrl } from "../exports/nvmeDialogs";
import { RemoveFromSubsystem, RemoveFromTarget } from "../exports/RemoveExport";
import type { Volume } from "./dialogs";

interface Row {
  key: string;
  kind: string;
  through: ReactNode;
  state?: ReactNode;
  /** One line each. */
  to: (string | false | null | undefined)[];
  connect?: ReactNode;
  remove?: ReactNode;
}

const COLUMNS: Columns<Row> = [
  { title: "Kind", width: 120, cell: ({ kind }) => kind },
  { title: "Through", kind: "wrap", cell: ({ through }) => through },
  { title: "State", width: 130, cell: ({ state }) => state ?? <None /> },
  { title: "To", kind: "wrap", cell: ({ to }) => to.map((line, at) => line && <p key={at}>{line}</p>) },
  {
    title: "Actions",
    kind: "actions",
    width: 160,
    cell: ({ key, connect, remove }) =>
      connect && (
        <>
          <Action needs="operator" label={`Connect to ${key}`} dialog={connect}>
            Connect
          </Action>
          {remove && (
            <Action needs="operator" danger label={`Remove from ${key}`} dialog={remove}>
              Remove
            </Action>
          )}
        </>
      ),
  },
];

const CONSUMERS: Record<string, [kind: string, href?: string]> = {
  attachment: ["Attachment", "/attachments"],
  kubernetes: ["Kubernetes"],
  ha: ["HA resource", "/ha"],
  peer: ["Peer", "/peers"],
};
const CLIENTS = new Map(
  Object.entries({ nbd: "NBD", vhost: "vhost-user", device: "Local device", attach: "Host", csi: "Kubernetes" }),
);

function targetRow(target: Schemas["IscsiTarget"]): Row {
  const { name, users, allow, sessions, luns } = target;
  return {
    key: `target ${name}`,
    kind: "iSCSI",
    through: (
      <>
        <Link href={targetUrl(name)}>{name}</Link>
        {luns.map((it) => `, LUN ${it.lun}${it.read_only ? ", read-only" : ""}`)}
        {luns[0]?.error && <p className="muted">{errorText(luns[0].error)}</p>}
      </>
    ),
    state: luns[0]?.error ? <Status tone="warn">Offline</Status> : STATES[target.status],
    to: [
      allow && `Allowed: ${allow.join(", ") || "nobody"}`,
      users && `CHAP accounts: ${users.join(", ") || "none"}`,
      !allow && !users && (target.loopback_only ? "Loopback only" : "Anyone"),
      ...sessions.map(({ initiator, address }) => `Connected: ${initiator} from ${address}`),
    ],
    connect: <ConnectIscsi target={target} />,
    remove: luns[0] && <RemoveFromTarget name={name} row={luns[0]} />,
  };
}

function subsystemRow(subsystem: Schemas["NvmeSubsystem"]): Row {
  const { name, hosts, namespaces } = subsystem;
  return {
    key: `subsystem ${name}`,
    kind: "NVMe/TCP",
    through: (
      <>
        <Link href={subsystemUrl(name)}>{name}</Link>
        {namespaces.map((it) => `, namespace ${it.id}${it.read_only ? ", read-only" : ""}`)}
      </>
    ),
    state: <Running {...subsystem} />,
    to: [subsystem.allow_any_host ? "Any host" : hosts.length > 0 ? `Allowed: ${hosts.join(", ")}` : "Loopback only"],
    connect: <ConnectNvme subsystem={subsystem} />,
    remove: namespaces[0] && <RemoveFromSubsystem name={name} row={namespaces[0]} />,
  };
}

function clientRow({ id, host, purpose, holder }: Schemas["VolumeClient"]): Row {
  return {
    key: `client ${id}`,
    kind: CLIENTS.get(purpose.replace(/^limited /, "").split(" ")[0] ?? "") ?? "Client",
    through: <Link href={clientUrl(id)}>{purpose}</Link>,
    state: <Status tone={holder ? "ok" : "idle"}>{holder ? "Holds it" : "Has no lease"}</Status>,
    to: [`Runs on ${host}`],
  };
}

function consumerRow({ kind, name, description }: Schemas["VolumeConsumer"]): Row {
  const [title, href] = CONSUMERS[kind] ?? [kind];
  const through = href ? <Link href={href}>{name}</Link> : name;
  return { key: description, kind: title, through, to: [sentence(`it ${description}`)] };
}

export function VolumeExports({ volume }: { volume: Volume }) {
  const query = useVolumeExports(volume);
  const action = (
    <Action needs="operator" dialog={<ExportVolume volume={volume} />}>
      Export to a host
    </Action>
  );
  return (
    <Panel title="Exports" aside={action}>
      <Loaded query={query}>
        {({ iscsi, nvme, clients, consumers }) => (
          <Table
            label="Exports"
            stacked
            columns={COLUMNS}
            rows={[
              ...iscsi.map(targetRow),
              ...nvme.map(subsystemRow),
              ...consumers.map(consumerRow),
              ...clients.map(clientRow),
            ]}
            rowKey={({ key }) => key}
            empty={<Empty title="Not exported">No target, host, client or peer has this volume.</Empty>}
          />
        )}
      </Loaded>
    </Panel>
  );
}
