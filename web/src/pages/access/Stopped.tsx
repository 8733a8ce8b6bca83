// The permissions that a recovery of the metadata has stopped.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None } from "../../ui/display";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { AccessTabs, TITLE } from "./shared";

type Permission = Schemas["StoppedPermission"];

const COLUMNS: Columns<Permission> = [
  { title: "Permission", kind: "wrap", cell: ({ id }) => <code>{id}</code> },
  { title: "Details", kind: "wrap", cell: ({ details }) => details || <None /> },
  {
    title: "Actions",
    kind: "actions",
    width: 180,
    cell: ({ id, is_discardable }) => (
      <>
        <Action needs="admin" label={`Resume ${id}`} dialog={<Resume ids={[id]} />}>
          Resume
        </Action>
        {is_discardable && (
          <Action needs="admin" danger label={`Discard ${id}`} dialog={<Discard id={id} />}>
            Discard
          </Action>
        )}
      </>
    ),
  },
];

export function StoppedPermissions() {
  const read = () => everything((page) => api.GET("/stopped-permissions", page));
  const query = useLive(["stopped-permissions"], ["users", "exports"], read);
  const ids = query.data?.map(({ id }) => id) ?? [];
  const resumeAll = ids.length > 0 && (
    <Action needs="admin" primary dialog={<Resume ids={ids} />}>
      Resume all
    </Action>
  );
  const empty = (
    <Empty title="Nothing is stopped">
      After a recovery of the metadata, its users, tokens, keys and exports wait here until you resume them.
    </Empty>
  );
  return (
    <Page title={TITLE} actions={resumeAll}>
      <AccessTabs />
      <Panel>
        <Loaded query={query}>
          {(rows) => <Table label="Stopped" columns={COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />}
        </Loaded>
      </Panel>
    </Page>
  );
}

function Resume({ ids }: { ids: string[] }) {
  const all = ids.length > 1;
  const what = all ? `${ids.length} permissions` : ids.join();
  return (
    <ActionDialog
      title={`Resume ${what}`}
      submit="Resume"
      command={cairn("metadata resume", all ? [] : ids, { all })}
      run={async () => {
        await call(api.POST("/stopped-permissions/resume", { body: all ? { all } : { ids } }));
        return `Resumed ${what}.`;
      }}
    >
      <p>Access returns as the backup of the metadata had it. First discard what you have withdrawn since.</p>
    </ActionDialog>
  );
}

function Discard({ id }: { id: string }) {
  return (
    <ActionDialog
      title={`Discard ${id}`}
      submit="Discard"
      loses="It stays out of force, and cannot be resumed afterwards."
      command={cairn("metadata discard", [id])}
      seen={seenAt("/stopped-permissions", { id }, "id")}
      run={async (headers) => {
        await call(api.POST("/stopped-permissions/discard", { body: { ids: [id] }, headers }));
        return `Discarded ${id}.`;
      }}
    />
  );
}
