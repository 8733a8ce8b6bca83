// The second network: its setting, and what each host sends over both.

import { type Schemas, api, call } from "../../api/client";
import { cairn } from "../../lib/command";
import { bandwidth, listText, parseList } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Notice, Status } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Empty, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";

type Second = Schemas["SecondNetwork"];
type Interface = Schemas["HostInterface"];

const seenSetting = ({ pairs, repair }: Second) => ({ path: "/network/second", values: { pairs, repair } });

function Edit({ existing }: { existing: Second | undefined }) {
  const pairs = useField(listText(existing?.pairs));
  const repair = useField(existing?.repair ?? false);
  const body = { pairs: parseList(pairs.value), repair: repair.value };
  const options = { repair: body.repair, "repair=false": !body.repair && existing?.repair };
  return (
    <ActionDialog
      title="Second network"
      submit="Save"
      blocked={body.pairs.length === 0 && "Enter a pair of subnets or addresses."}
      command={cairn("network set", body.pairs.length > 0 ? body.pairs : ["FIRST=SECOND"], options)}
      seen={existing && seenSetting(existing)}
      edits={existing && body}
      run={async (headers) => {
        await call(api.PUT("/network/second", { body, headers }));
        return "The second network is set.";
      }}
    >
      <TextField
        label="Address pairs"
        hint="Subnets such as 10.0.0.0/24=10.0.1.0/24, or the two addresses of each host, separated by commas."
        {...pairs}
      />
      <Checkbox label="Keep it for rebuilds" {...repair} />
    </ActionDialog>
  );
}

function Remove({ existing }: { existing: Second }) {
  return (
    <ActionDialog
      title="Remove the second network"
      submit="Remove"
      loses="A failure of the first network then stops I/O."
      command={cairn("network unset")}
      seen={seenSetting(existing)}
      run={async (headers) => {
        await call(api.DELETE("/network/second", { headers }));
        return "The second network is removed.";
      }}
    />
  );
}

function State({ row, second }: { row: Interface; second: Second | undefined }) {
  if (second?.lost.some(({ address }) => address === row.address)) return <Status tone="bad">Lost</Status>;
  return row.connections > 0 ? <Status tone="ok">OK</Status> : <>Unused</>;
}

export function SecondNetwork({ second }: { second: Second | undefined }) {
  const columns: Columns<Interface> = [
    { title: "Host", cell: ({ host }) => host },
    { title: "Network", cell: ({ network }) => (second?.repair && network === "second" ? "repair" : network) },
    { title: "Address", cell: ({ address }) => address },
    { title: "State", cell: (row) => <State row={row} second={second} /> },
    { title: "Traffic", cell: ({ bytes_per_second }) => bandwidth(bytes_per_second) },
  ];
  const actions = (
    <>
      <Action needs="admin" dialog={<Edit existing={second} />}>
        Set second network
      </Action>
      {second && (
        <Action needs="admin" danger dialog={<Remove existing={second} />}>
          Remove second network
        </Action>
      )}
    </>
  );
  return (
    <>
      {second?.lost.map(({ cause }) => (
        <Notice key={cause} tone="warn">
          {cause}
        </Notice>
      ))}
      {second && second.unpaired.length > 0 && (
        <Notice tone="warn">The servers at {second.unpaired.join(", ")} have no second address.</Notice>
      )}
      <Panel title="Second network" aside={actions}>
        <Table
          label="Addresses on both networks"
          columns={columns}
          rows={second?.interfaces ?? []}
          rowKey={({ address }) => address}
          empty={<Empty title={second ? "No host uses it yet" : "The cluster has one network"} />}
        />
      </Panel>
    </>
  );
}
