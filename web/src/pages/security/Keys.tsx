// The keys of encryption at rest.

import { type Schemas } from "../../api/client";
import { useKeys } from "../../api/queries";
import { count } from "../../lib/format";
import { None, When } from "../../ui/display";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";

const COLUMNS: Columns<Schemas["EncryptionKey"]> = [
  { title: "Name", cell: ({ name }) => name },
  { title: "Id", width: 170, cell: ({ id }) => <code>{id}</code> },
  { title: "Volumes", width: 90, kind: "number", cell: ({ volumes }) => count(volumes) },
  { title: "S3 store", width: 100, cell: ({ s3 }) => (s3 ? "Yes" : <None>No</None>) },
  { title: "Secrets", width: 100, cell: ({ secrets }) => (secrets ? "Yes" : <None>No</None>) },
  { title: "Created", width: 120, cell: (key) => <When seconds={key.created_ns / 1e9} /> },
  {
    title: "Rotated",
    width: 120,
    cell: ({ rotated_ns: ns }) => (ns ? <When seconds={ns / 1e9} /> : <None>Never</None>),
  },
];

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
