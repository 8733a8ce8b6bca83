// Attachments: volumes that are local block devices of hosts.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { useClients } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { VolumeField } from "./VolumeField";
import { VolumeTabs } from "./Volumes";

type Attachment = Schemas["Attachment"];

const COLUMNS: Columns<Attachment> = [
  { title: "Volume", cell: ({ volume }) => volume },
  { title: "Host", cell: ({ host }) => host },
  { title: "Device", cell: ({ device }) => <code>{device}</code> },
  { title: "Kernel device", width: 140, cell: (row) => <code>{row.kernel_device}</code> },
  { title: "Access", width: 110, cell: (row) => (row.read_only ? "Read-only" : "Read-write") },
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
              rowKey={(row) => `${row.host} ${row.by_id}`}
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
  const agents = useClients().data?.filter(({ purpose }) => purpose === "agent") ?? [];
  const body = { volume: volume.value, host: host.value, read_only: readOnly.value };
  return (
    <ActionDialog
      title="Attach a volume"
      submit="Attach"
      blocked={body.volume === "" ? "Choose a volume." : body.host === "" && "Choose a host."}
      command={cairn("volume attach", [body.volume || "VOLUME"], { host: body.host, "read-only": body.read_only })}
      run={async () => {
        const attached = await call(api.POST("/attachments", { body }));
        return `Attached ${attached.volume} as ${attached.device} on ${attached.host}.`;
      }}
    >
      <VolumeField {...volume} />
      <TextField
        label="Host"
        hint="It must run an agent."
        suggestions={[...new Set(agents.map((agent) => agent.host))]}
        {...host}
      />
      <Checkbox label="Read-only" {...readOnly} />
    </ActionDialog>
  );
}

function Detach(row: Attachment) {
  const { volume, host, device } = row;
  return (
    <ActionDialog
      title={`Detach ${volume} from ${host}`}
      submit="Detach"
      loses={`${device} disappears from ${host}. A mounted device is refused. The data stays in the volume.`}
      command={cairn("volume detach", [volume], { host })}
      seen={seenAt("/attachments", row, "host", "volume", "volume_id")}
      run={async (headers) => {
        await call(api.DELETE("/attachments/{host}/{volume}", { params: { path: { host, volume } }, headers }));
        return `Detached ${volume} from ${host}.`;
      }}
    />
  );
}
