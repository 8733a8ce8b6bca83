// Attachments: volumes that are local block devices of hosts.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { useClients } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Checkbox, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { VolumeField } from "./VolumeField";
import { VolumeTabs } from "./Volumes";

type Attachment = Schemas["Attachment"];
type Kind = Schemas["AttachmentKind"];

const KINDS: [Kind, string][] = [
  ["device", "Kernel device"],
  ["vhost", "vhost-user socket"],
  ["nbd", "NBD socket"],
];

function notes({ migratable, persistent, error }: Attachment) {
  return [migratable && "Migratable", persistent && "Persistent", error].filter(Boolean).join(", ");
}

const COLUMNS: Columns<Attachment> = [
  { title: "Volume", cell: ({ volume }) => volume },
  { title: "Host", cell: ({ host }) => host },
  { title: "Device", cell: ({ device }) => <code>{device}</code> },
  { title: "Served as", width: 140, cell: (row) => <code>{row.kernel_device || row.as}</code> },
  { title: "Access", width: 110, cell: (row) => (row.read_only ? "Read-only" : "Read-write") },
  { title: "Notes", cell: notes },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: (row) => (
      <Action needs="operator" danger label={`Detach ${row.volume} from ${row.host}`} dialog={<Detach {...row} />}>
        Detach
      </Action>
    ),
  },
];

export function Attachments() {
  // A record also ends with its client's session.
  const query = useLive(["attachments"], ["exports", "clients"], () =>
    everything((page) => api.GET("/attachments", page)),
  );
  const attach = (
    <Action needs="operator" primary dialog={<Attach />}>
      Attach volume
    </Action>
  );
  const empty = <Empty title="No attachments">An attached volume is the block device /dev/cairn/NAME of a host.</Empty>;
  return (
    <Page title="Volumes" actions={attach}>
      <VolumeTabs />
      <Panel>
        <Loaded query={query}>
          {(rows) => (
            <Table
              label="Attachments"
              columns={COLUMNS}
              rows={rows}
              rowKey={(row) => `${row.host} ${row.by_id} ${row.volume_id} ${row.device}`}
              empty={empty}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

function Attach() {
  const volume = useField("");
  const host = useField("");
  const readOnly = useField(false);
  const kind = useField<Kind>("device");
  const migratable = useField(false);
  const shared = useField(false);
  const persistent = useField(false);
  const options = { as: kind.value, migratable: migratable.value, shared: shared.value, persistent: persistent.value };
  const agents =
    useClients().data?.filter(({ purpose }) => ["agent", "attach", "limited attach"].includes(purpose)) ?? [];
  const body = { volume: volume.value, host: host.value, read_only: readOnly.value, ...options };
  const flags = { host: body.host, "read-only": body.read_only, ...options };
  return (
    <ActionDialog
      title="Attach a volume"
      submit="Attach"
      blocked={body.volume === "" ? "Choose a volume." : body.host === "" && "Choose a host."}
      command={cairn("volume attach", [body.volume || "VOLUME"], flags)}
      run={async () => {
        const attached = await call(api.POST("/attachments", { body }));
        return `Attached ${attached.volume} as ${attached.device} on ${attached.host}.`;
      }}
    >
      <VolumeField {...volume} />
      <TextField
        label="Host"
        hint="It must run cairn-attach@. For a plain kernel device, an agent is enough."
        suggestions={[...new Set(agents.map((agent) => agent.host))]}
        {...host}
      />
      <SelectField label="Serve as" options={KINDS} {...kind} />
      <Checkbox label="Read-only" {...readOnly} />
      <Checkbox label="Its guest can migrate" {...migratable} />
      <Checkbox label="Several hosts write at once, for a cluster file system" {...shared} />
      <Checkbox label="Attach it again after a reboot" {...persistent} />
    </ActionDialog>
  );
}

function Detach(row: Attachment) {
  const { volume, host, device } = row;
  const fence = useField(false);
  const query = { fence: fence.value };
  const effect = fence.value ? "Whatever uses it loses its unwritten data." : "One that is in use is refused.";
  return (
    <ActionDialog
      title={`Detach ${volume} from ${host}`}
      submit="Detach"
      loses={`${device} disappears from ${host}. ${effect} The data stays in the volume.`}
      command={cairn("volume detach", [volume], { host, ...query })}
      seen={seenAt("/attachments", row, "host", "volume", "volume_id")}
      run={async (headers) => {
        await call(api.DELETE("/attachments/{host}/{volume}", { params: { path: { host, volume }, query }, headers }));
        return `Detached ${volume} from ${host}.`;
      }}
    >
      <Checkbox label="Fence: take it even if it is in use, or the host hangs" {...fence} />
    </ActionDialog>
  );
}
