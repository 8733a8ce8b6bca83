// One project as its customer sees it: the quota, the S3 keys and the backups.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { useSeesCluster } from "../../api/session";
import { cairn } from "../../lib/command";
import { bytes } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Figures, None, Notice, When } from "../../ui/display";
import { TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { showCredentials } from "../s3/S3Users";

type Backup = Schemas["OwnedBackup"];
type User = Schemas["S3User"];

const NANOSECONDS = 1e9;

const ITEM_COLUMNS: Columns<Schemas["ProjectItem"]> = [
  { title: "Kind", width: 180, cell: ({ kind }) => kind },
  { title: "Name", kind: "wrap", cell: ({ name }) => name },
];

const RESTORE_COLUMNS: Columns<Schemas["Job"]> = [
  { title: "Restore", kind: "wrap", cell: ({ subject }) => subject },
  { title: "State", width: 110, cell: ({ state }) => state },
  { title: "Error", kind: "wrap", cell: ({ error }) => error ?? <None /> },
];

/** The provider's operators reach no customer's data. */
const useOwnerRole = () => (useSeesCluster() ? "admin" : "operator");

export function ProjectPage({ name }: { name: string }) {
  const params = { path: { name } };
  const project = useLive(["projects", name], ["volumes"], () => call(api.GET("/projects/{name}", { params })));
  const holdings = useLive(["projects", name, "holdings"], [], () =>
    call(api.GET("/projects/{name}/holdings", { params })),
  );
  const { quota, size = 0, files_size = 0 } = project.data ?? {};
  return (
    <Page title={`Project ${name}`}>
      <Panel title="Quota and usage">
        <Loaded query={holdings}>
          {(all) => (
            <>
              <div className="body">
                <Figures>
                  {{
                    Quota: quota ? bytes(quota) : "None",
                    Reserved: bytes(size + files_size),
                    "Volumes and snapshots": bytes(all.volume_bytes),
                    Files: bytes(all.file_bytes),
                    Objects: bytes(all.object_bytes),
                    Backups: bytes(all.backup_bytes),
                  }}
                </Figures>
              </div>
              {all.warnings.map((warning) => (
                <Notice key={warning} tone="warn">
                  {warning}
                </Notice>
              ))}
              <Table
                label="What the project owns"
                columns={ITEM_COLUMNS}
                rows={all.items.filter(({ kind }) => kind !== "backup")}
                rowKey={(item) => all.items.indexOf(item)}
                empty={<Empty title="The project owns nothing yet" />}
              />
            </>
          )}
        </Loaded>
      </Panel>
      <Keys project={name} />
      <Backups project={name} />
    </Page>
  );
}

function Keys({ project }: { project: string }) {
  const needs = useOwnerRole();
  const users = useLive(["projects", project, "s3-users"], [], () =>
    everything(({ params }) =>
      api.GET("/projects/{name}/s3-users", { params: { ...params, path: { name: project } } }),
    ),
  );
  const keysOf = (user: User) =>
    user.keys.map(({ access_key }) => (
      <div key={access_key} className="row">
        <code>{access_key}</code>
        <Action
          needs={needs}
          danger
          label={`Revoke ${access_key}`}
          dialog={<RevokeKey project={project} accessKey={access_key} />}
        >
          Revoke
        </Action>
      </div>
    ));
  const columns: Columns<User> = [
    { title: "S3 user", cell: ({ name }) => name },
    { title: "Access keys", kind: "wrap", cell: keysOf },
    {
      title: "Actions",
      kind: "actions",
      width: 110,
      cell: ({ name }) => (
        <Action needs={needs} label={`Add key for ${name}`} dialog={<AddKey project={project} user={name} />}>
          Add key
        </Action>
      ),
    },
  ];
  const empty = <Empty title="No S3 users" />;
  return (
    <Panel title="S3 keys">
      <Loaded query={users}>
        {(rows) => <Table label="S3 keys" columns={columns} rows={rows} rowKey={({ id }) => id} empty={empty} />}
      </Loaded>
    </Panel>
  );
}

function AddKey({ project, user }: { project: string; user: string }) {
  const params = { path: { name: project, user } };
  return (
    <ActionDialog
      title={`Add a key pair for ${user}`}
      submit="Add"
      command={cairn("s3 key create", [user])}
      run={async () => showCredentials(await call(api.POST("/projects/{name}/s3-users/{user}/keys", { params })))}
    >
      <p>Give your programs the new pair, and then revoke the old one.</p>
    </ActionDialog>
  );
}

function RevokeKey({ project, accessKey }: { project: string; accessKey: string }) {
  const params = { path: { name: project, access_key: accessKey } };
  return (
    <ActionDialog
      title={`Revoke ${accessKey}`}
      submit="Revoke"
      loses="Programs with this key are refused at once."
      command={cairn("s3 key delete", [accessKey])}
      // An access key is never used twice.
      seen={[]}
      run={async () => {
        await call(api.DELETE("/projects/{name}/s3-keys/{access_key}", { params }));
        return `Revoked ${accessKey}.`;
      }}
    />
  );
}

function Backups({ project }: { project: string }) {
  const needs = useOwnerRole();
  const path = { name: project };
  const backups = useLive(["projects", project, "backups"], [], () =>
    everything(({ params }) => api.GET("/projects/{name}/backups", { params: { ...params, path } })),
  );
  const restores = useLive(["projects", project, "restores"], ["jobs", "volumes"], () =>
    everything(({ params }) => api.GET("/projects/{name}/restores", { params: { ...params, path } })),
  );
  const columns: Columns<Backup> = [
    { title: "Of", kind: "wrap", cell: ({ volume }) => volume },
    { title: "Made", width: 130, cell: ({ created_ns }) => <When seconds={created_ns / NANOSECONDS} /> },
    { title: "Size", kind: "number", width: 110, cell: ({ size }) => bytes(size) },
    {
      title: "Actions",
      kind: "actions",
      width: 110,
      cell: (backup) => (
        <Action needs={needs} label={`Restore ${backup.id}`} dialog={<Restore project={project} backup={backup} />}>
          Restore
        </Action>
      ),
    },
  ];
  const rowKey = ({ target, id }: Backup) => `${target}/${id}`;
  return (
    <Panel title="Backups">
      <Loaded query={backups}>
        {(rows) => (
          <Table label="Backups" columns={columns} rows={rows} rowKey={rowKey} empty={<Empty title="No backups" />} />
        )}
      </Loaded>
      {restores.data && restores.data.length > 0 && (
        <Table label="Restores" columns={RESTORE_COLUMNS} rows={restores.data} rowKey={({ id }) => id} empty={null} />
      )}
    </Panel>
  );
}

function Restore({ project, backup }: { project: string; backup: Backup }) {
  const isDirectory = backup.kind === "directory";
  const field = useField(`${backup.volume.replace(/^bucket\//, "")}${isDirectory ? "/" : "-"}restored`);
  const place = isDirectory ? { to: field.value } : { name: field.value };
  const body = { backup: backup.id, ...place };
  return (
    <ActionDialog
      title={`Restore ${backup.volume}`}
      submit="Restore"
      blocked={field.value === "" && "Enter a name."}
      command={cairn("backup restore", [backup.id], { target: backup.target, project, ...place })}
      run={async () => {
        await call(api.POST("/projects/{name}/restores", { params: { path: { name: project } }, body }));
        return `Restoring ${backup.volume}.`;
      }}
    >
      <TextField
        label={isDirectory ? "New directory" : "New name"}
        hint="Nothing that exists is replaced."
        {...field}
      />
    </ActionDialog>
  );
}
