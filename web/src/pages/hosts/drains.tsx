// Drains of hosts, whether or not they have joined high availability.

import { useHosts } from "../../api/queries";
import { dateTime } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { SelectField, useField } from "../../ui/fields";
import { Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { Drain, Resume, useHa } from "../Ha";
import { useAgents } from "./AddDisk";

const COLUMNS: Columns<[string, number]> = [
  { title: "Host", cell: ([name]) => name },
  { title: "Rebuilds are held back until", cell: ([, until]) => dateTime(until) },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: ([name]) => (
      <Action needs="admin" label={`Resume ${name}`} dialog={<Resume name={name} />}>
        Resume
      </Action>
    ),
  },
];

export function DrainHostAction() {
  const withDisks = useHosts().data?.map(({ name }) => name) ?? [];
  const withAgents = useAgents().data?.map(({ host }) => host) ?? [];
  const names = [...new Set([...withDisks, ...withAgents])].sort();
  return (
    <Action needs="admin" blocked={names.length === 0 && "No host is known."} dialog={<DrainHost names={names} />}>
      Drain a host
    </Action>
  );
}

function DrainHost({ names }: { names: string[] }) {
  const host = useField(names[0] ?? "");
  return (
    <Drain name={host.value}>
      <SelectField label="Host" options={names.map((name) => [name, name])} {...host} />
    </Drain>
  );
}

export function DrainedHosts() {
  const rows = Object.entries(useHa().data?.maintenance ?? {});
  if (rows.length === 0) return null;
  return (
    <Panel title="In maintenance">
      <Table label="In maintenance" columns={COLUMNS} rows={rows} rowKey={([name]) => name} empty={null} />
    </Panel>
  );
}
