// The keys of encryption at rest.

import { type Schemas, api, call } from "../../api/client";
import { useKeys } from "../../api/queries";
import { type Precondition, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { count } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None, When } from "../../ui/display";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";

const COLUMNS: Columns<Schemas["EncryptionKey"]> = [
  { title: "Name", cell: ({ name }) => name },
  { title: "Id", width: 170, cell: ({ id }) => <code>{id}</code> },
  { title: "Volumes", width: 90, kind: "number", cell: ({ volumes }) => count(volumes) },
  { title: "S3 store", width: 100, cell: ({ s3 }) => (s3 ? "Yes" : <None>No</None>) },
  { title: "Secrets", width: 100, cell: ({ secrets }) => (secrets ? "Yes" : <None>No</None>) },
  {
    title: "Also used by",
    kind: "wrap",
    cell: (key) => [...(key.used_by ?? []), ...(key.may_have_files ? ["perhaps files"] : [])].join(", ") || <None />,
  },
  { title: "Created", width: 120, cell: (key) => <When seconds={key.created_ns / 1e9} /> },
  {
    title: "Rotated",
    width: 120,
    cell: ({ rotated_ns: ns }) => (ns ? <When seconds={ns / 1e9} /> : <None>Never</None>),
  },
  { title: "Actions", width: 90, kind: "actions", cell: (key) => <DeleteAction {...key} /> },
];

function DeleteAction({ id, name, volumes, s3, secrets }: Schemas["EncryptionKey"]) {
  const run = async (headers: Precondition) => {
    await call(api.DELETE("/keys/{name}", { params: { path: { name } }, headers }));
    return `Key ${name} was deleted.`;
  };
  const dialog = (
    <ActionDialog
      title={`Delete key ${name}`}
      submit="Delete"
      loses="Keep its secret for as long as a backup or a stream is encrypted with it."
      confirmWord={name}
      command={cairn("key delete", [name])}
      seen={seenAt("/keys", { id, name }, "id", "name")}
      run={run}
    >
      <p>It is refused while anything in this cluster uses the key.</p>
    </ActionDialog>
  );
  const blocked = (volumes > 0 || s3 || secrets) && "The key is in use.";
  return (
    <Action needs="admin" quiet label={`Delete key ${name}`} blocked={blocked} dialog={dialog}>
      Delete
    </Action>
  );
}

export function Keys() {
  const empty = (
    <Empty title="No keys">
      Secrets never pass through the console. Create a key with <code>cairn key create NAME --file SECRET</code>.
    </Empty>
  );
  return (
    <Panel title="Encryption at rest">
      <Loaded query={useKeys()}>
        {(rows) => <Table label="Keys" columns={COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />}
      </Loaded>
    </Panel>
  );
}
