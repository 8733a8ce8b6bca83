// NFS exports, and the dialogs that change them.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import type { Seen } from "../../api/seen";
import { cairn, quote } from "../../lib/command";
import { listText, parseList } from "../../lib/format";
import { Action, ActionDialog, Dialog } from "../../ui/dialogs";
import { Copyable } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { NfsClients } from "./NfsClients";
import { ExportTabs, Unserved, useServers, without } from "./shared";

type Export = Schemas["NfsExport"];

const seenExport = (values: Export): Seen => ({ path: "/nfs/exports", values });

/** Adds an export, or changes one. */
function EditExport({ existing }: { existing?: Export }) {
  const path = useField(existing?.path ?? "");
  const networks = useField(listText(existing?.networks));
  const readOnly = useField(existing?.read_only ?? false);
  const squash = useField(existing?.root_squash ?? true);
  const privileged = useField(existing?.privileged_ports ?? true);
  const settings = {
    networks: parseList(networks.value),
    read_only: readOnly.value,
    root_squash: squash.value,
    privileged_ports: privileged.value,
  };
  const body = { path: path.value, ...settings };
  const isServed = useServers("nfs")?.length !== 0;
  const isNarrower = existing && without(existing.networks, body.networks).length > 0;
  return (
    <ActionDialog
      title={existing ? `Export of ${existing.path}` : "Export a directory"}
      submit={existing ? "Save" : "Export"}
      blocked={!body.path.startsWith("/") && "Enter a path that begins with a slash."}
      loses={isNarrower && "The I/O of clients that lose access fails."}
      command={cairn("nfs export create", [body.path || "PATH"], {
        network: body.networks,
        "read-only": body.read_only,
        "no-root-squash": !body.root_squash,
        "any-port": !body.privileged_ports,
        replace: existing !== undefined,
      })}
      seen={existing && seenExport(existing)}
      edits={existing && body}
      run={async (headers) => {
        await (existing
          ? call(api.PATCH("/nfs/exports/{id}", { params: { path: { id: existing.id } }, body: settings, headers }))
          : call(api.POST("/nfs/exports", { body })));
        if (!isServed) return `Saved the export of ${body.path}, but no NFS server is running.`;
        return existing ? `Changed the export of ${body.path}.` : `Exported ${body.path}.`;
      }}
    >
      {!existing && <TextField label="Directory" hint="Relative to the root of the cluster." {...path} />}
      <TextField
        label="Networks"
        hint="Such as 10.0.0.0/24, separated by commas. Without any, only loopback connections are accepted."
        {...networks}
      />
      <Checkbox label="Read-only" {...readOnly} />
      <Checkbox label="Map root to nobody" {...squash} />
      <Checkbox label="Accept only ports below 1024" {...privileged} />
      <Unserved protocol="nfs" />
    </ActionDialog>
  );
}

function RemoveExport(row: Export) {
  const { id, path } = row;
  return (
    <ActionDialog
      title={`Remove the export of ${path}`}
      submit="Remove"
      loses="Its clients lose access, and what they have not written yet is lost. The files are kept."
      command={cairn("nfs export delete", [path])}
      seen={seenExport(row)}
      run={async (headers) => {
        await call(api.DELETE("/nfs/exports/{id}", { params: { path: { id } }, headers }));
        return `Removed the export of ${path}.`;
      }}
    />
  );
}

function Mount({ path, networks }: Export) {
  const services = useLive(["services"], ["events"], () => everything((page) => api.GET("/services", page))).data;
  const commandFor = (host: string) => {
    const endpoint = services?.find((placed) => placed.service === "nfs" && placed.host === host)?.endpoint;
    const [, address = host, port = "PORT"] = /^(?:\w+:\/\/)?(.+):(\d+)\/?$/.exec(endpoint ?? "") ?? [];
    return `mount -t nfs -o port=${port} ${quote(`${address}:${path}`)} /mnt`;
  };
  const commands = useServers("nfs")?.map(commandFor) ?? [];
  return (
    <Dialog title={`Mount ${path}`}>
      <p>
        Run this as root{" "}
        {networks.length > 0 ? `on a host in ${networks.join(" or ")}` : "on the server, with 127.0.0.1 as its address"}
        .
      </p>
      <Unserved protocol="nfs" />
      {commands.map((command) => (
        <Copyable key={command} text={command} />
      ))}
      {commands.some((command) => command.includes("=PORT ")) && (
        <p>PORT is 2049, unless the server was started with another.</p>
      )}
    </Dialog>
  );
}

const COLUMNS: Columns<Export> = [
  { title: "Directory", cell: ({ path }) => <code>{path}</code> },
  { title: "Networks", cell: ({ networks }) => networks.join(", ") || "Loopback only" },
  { title: "Mode", width: 120, cell: (row) => (row.read_only ? "Read-only" : "Read-write") },
  { title: "Root", width: 110, cell: (row) => (row.root_squash ? "Squashed" : "Trusted") },
  {
    title: "Actions",
    kind: "actions",
    width: 200,
    cell: (row) => (
      <>
        <Action needs="viewer" label={`Mount ${row.path}`} dialog={<Mount {...row} />}>
          Mount
        </Action>
        <Action needs="operator" label={`Edit the export of ${row.path}`} dialog={<EditExport existing={row} />}>
          Edit
        </Action>
        <Action needs="operator" danger label={`Remove the export of ${row.path}`} dialog={<RemoveExport {...row} />}>
          Remove
        </Action>
      </>
    ),
  },
];

export function Nfs() {
  const exports = useLive(["nfs", "exports"], ["exports"], () => everything((page) => api.GET("/nfs/exports", page)));
  const add = (
    <Action needs="operator" primary dialog={<EditExport />}>
      Export directory
    </Action>
  );
  const empty = (
    <Empty title="No NFS exports">
      An export offers a directory to NFS clients. <code>cairn nfs serve</code> serves all exports.
    </Empty>
  );
  return (
    <Page title="Exports" actions={add}>
      <ExportTabs />
      <Unserved protocol="nfs" />
      <Panel>
        <Loaded query={exports}>
          {(rows) => <Table label="NFS exports" columns={COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />}
        </Loaded>
      </Panel>
      <NfsClients />
    </Page>
  );
}
