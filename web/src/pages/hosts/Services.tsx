// The services that are placed on hosts.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { NONE, parseList, sentence } from "../../lib/format";
import { Action, ActionDialog, Dialog } from "../../ui/dialogs";
import { Copyable, Notice, Status, type Tone } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { useAgents } from "./AddDisk";

type Placed = Schemas["PlacedService"];
type Kind = Schemas["ServiceKind"];

const NAMES: Record<Kind, string> = {
  console: "Console",
  s3: "S3",
  iscsi: "iSCSI",
  nvme: "NVMe/TCP",
  nfs: "NFS",
  bridge: "Bridge",
};

const STATES: Record<Placed["state"], [Tone, string]> = {
  running: ["ok", "Running"],
  starting: ["idle", "Starting"],
  failed: ["bad", "Failed"],
  manual: ["ok", "Set up by hand"],
  stopped: ["idle", "Stopped"],
  removing: ["idle", "Stopping"],
  unknown: ["warn", "No agent"],
};

const COLUMNS: Columns<Placed> = [
  { title: "Service", width: 110, cell: ({ service }) => NAMES[service] },
  { title: "Host", width: 130, cell: ({ host }) => host },
  { title: "State", width: 140, cell: ({ state }) => <Status tone={STATES[state][0]}>{STATES[state][1]}</Status> },
  { title: "Endpoint", width: 220, cell: ({ endpoint }) => endpoint ?? NONE },
  { title: "Details", kind: "wrap", cell: ({ detail }) => detail },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: (placed) =>
      placed.state !== "removing" && (
        <Action
          needs="admin"
          danger
          label={`Remove ${NAMES[placed.service]} from ${placed.host}`}
          dialog={<Remove placed={placed} />}
        >
          Remove
        </Action>
      ),
  },
];

export function Services() {
  const read = () => everything((page) => api.GET("/services", page));
  const add = (
    <>
      <Action needs="viewer" dialog={<CaFile />}>
        CA file
      </Action>
      <Action needs="admin" dialog={<Place />}>
        Place a service
      </Action>
    </>
  );
  return (
    <Panel title="Placed services" aside={add}>
      <Loaded query={useLive(["services"], ["events"], read, { refetchInterval: GAUGE_PERIOD_MS })}>
        {(all) => (
          <Table
            label="Placed services"
            columns={COLUMNS}
            rows={all}
            rowKey={({ service, host_id }) => `${service}/${host_id}`}
            empty={<Empty title="No service is placed">The agent of a host runs what is placed on it.</Empty>}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function CaFile() {
  const read = () => call(api.GET("/services/certificates"));
  return (
    <Dialog title="CA file">
      <p>With this file, a client trusts every console and gateway.</p>
      <Loaded query={useLive(["services", "certificates"], ["events"], read)}>
        {({ pem, notes, problems }) => (
          <>
            {[...problems, ...notes].map((text) => (
              <Notice key={text} tone={problems.includes(text) ? "warn" : undefined}>
                {sentence(text)}
              </Notice>
            ))}
            {pem && <Copyable text={pem} />}
          </>
        )}
      </Loaded>
    </Dialog>
  );
}

function Place() {
  const [service, host, listen, port] = [useField<Kind>("s3"), useField("all"), useField(""), useField("")];
  const [name, address, number] = [host.value.trim(), listen.value.trim(), port.value.trim()];
  const [tls, certificate, key, domain] = [useField(true), useField(""), useField(""), useField("")];
  const isS3 = service.value === "s3";
  const hasTls = service.value === "console" || (isS3 && tls.value);
  const [tls_cert, tls_key] = [certificate, key].map(({ value }) => (hasTls && value.trim()) || undefined);
  const domains = isS3 ? parseList(domain.value) : [];
  // A host that has the service keeps the options that are left empty.
  const secure = {
    tls: isS3 && !tls_cert ? tls.value : undefined,
    tls_cert,
    tls_key,
    domains: domains.length > 0 ? domains : undefined,
  };
  const hosts = ["all", ...new Set(useAgents().data?.map((agent) => agent.host))];
  const badPort = number !== "" && !(/^\d+$/.test(number) && +number >= 1 && +number <= 65535) && "Use 1 to 65535.";
  return (
    <ActionDialog
      title="Place a service"
      submit="Place"
      blocked={
        name === "" ? "Name a host." : badPort || (!tls_cert !== !tls_key && "Give both a certificate and its key.")
      }
      command={cairn("service create", [service.value], {
        hosts: name,
        listen: address,
        port: number,
        [`tls=${secure.tls}`]: secure.tls !== undefined,
        "tls-cert": tls_cert,
        "tls-key": tls_key,
        domain: secure.domains,
      })}
      run={async () => {
        const params = { path: { service: service.value, host: name } };
        const body = { listen: address || undefined, port: number ? +number : undefined, ...secure };
        await call(api.PUT("/services/{service}/hosts/{host}", { params, body }));
        return `Placed ${NAMES[service.value]} on ${name === "all" ? "all hosts that have an agent" : name}.`;
      }}
    >
      <Fields>
        <SelectField label="Service" options={Object.entries(NAMES) as [Kind, string][]} {...service} />
        <TextField label="Host" hint="A name, or all" suggestions={hosts} {...host} />
      </Fields>
      <Fields>
        <TextField label="Listen on" hint="An address or a network; empty for that of the cluster" {...listen} />
        <TextField label="Port" hint="Empty for the usual one" error={badPort} {...port} />
      </Fields>
      {isS3 && <TextField label="Domains" hint="Also serves each bucket as BUCKET.DOMAIN" {...domain} />}
      {isS3 && <Checkbox label="Serve HTTPS" {...tls} />}
      {hasTls && (
        <Fields>
          <TextField label="Certificate file" hint="A path on each host; empty for a generated one" {...certificate} />
          <TextField label="Key file" hint="A path on each host" {...key} />
        </Fields>
      )}
      <p>This replaces the options of a service that is placed there already.</p>
    </ActionDialog>
  );
}

function Remove({ placed }: { placed: Placed }) {
  const { service, host, host_id } = placed;
  return (
    <ActionDialog
      title={`Remove ${NAMES[service]} from ${host}`}
      submit="Remove"
      loses={service === "console" ? "If this page comes from that host, it ends." : "Its clients are disconnected."}
      command={cairn("service delete", [service], { hosts: host })}
      seen={seenAt("/services", placed, "service", "host_id", "options")}
      run={async (headers) => {
        const params = { path: { service, host: host_id } };
        await call(api.DELETE("/services/{service}/hosts/{host}", { params, headers }));
        return `Removed ${NAMES[service]} from ${host}.`;
      }}
    >
      <p>The agent of the host stops the service and disables its unit. No data is lost.</p>
    </ActionDialog>
  );
}
