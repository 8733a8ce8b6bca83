// Volumes, files and objects that have lost data.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, capitalize } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { VolumeTabs } from "./Volumes";

type Damaged = Schemas["Damaged"];

interface Row {
  of: Damaged;
  /** A range, another lost part, or something that is affected. */
  what: string;
}

const REMEDIES = {
  "accept-older": ["Accept older data", "Lost blocks that were written since then read as their older content."],
  "reset-header": ["Reset header", "Ranges that were discarded may show their older data again."],
} as const;

const COLUMNS: Columns<Row> = [
  { title: "Name", cell: ({ of }) => of.name },
  { title: "Kind", width: 90, cell: ({ of }) => capitalize(of.kind) },
  { title: "Lost", cell: ({ what }) => what },
  { title: "Cause", width: 120, cell: ({ of }) => (of.is_declared ? "Declared lost" : "Damaged") },
  {
    title: "Actions",
    kind: "actions",
    width: 260,
    cell: ({ of }) => (
      <>
        {of.older_on.length > 0 && <Remedy of={of} verb="accept-older" />}
        {of.lacks_header && <Remedy of={of} verb="reset-header" />}
      </>
    ),
  },
];

function rowsOf(of: Damaged): Row[] {
  return [
    ...of.ranges.map(({ offset, length }) => `${bytes(length)} at byte ${offset}`),
    ...(of.is_approximate ? ["These ranges include intact blocks"] : []),
    ...(of.lacks_header ? ["Its header"] : []),
    ...(of.lacks_shards ? ["Erasure-coded data"] : []),
    ...of.dependents.map((name) => `Affects ${name}`),
  ].map((what) => ({ of, what }));
}

export function Damage() {
  const read = () => everything((page) => api.GET("/damage", page));
  const query = useLive(["damage"], ["volumes"], read, { refetchInterval: GAUGE_PERIOD_MS });
  const empty = <Empty title="No data is known to be lost">Reads and the scrubber report what they find.</Empty>;
  const key = ({ of, what }: Row) => `${of.id} ${of.name} ${what}`;
  return (
    <Page title="Volumes">
      <VolumeTabs />
      <Panel>
        <Loaded query={query}>
          {(all) => <Table label="Lost data" columns={COLUMNS} rows={all.flatMap(rowsOf)} rowKey={key} empty={empty} />}
        </Loaded>
      </Panel>
    </Page>
  );
}

function Remedy({ of, verb }: { of: Damaged; verb: keyof typeof REMEDIES }) {
  const [title, risk] = REMEDIES[verb];
  const dialog = (
    <ActionDialog
      title={`${title}: ${of.name}`}
      submit={title}
      loses={risk}
      command={cairn(`damage ${verb}`, [of.id])}
      seen={seenAt("/damage", of, "id", "name", "older_on", "lacks_header")}
      run={async (headers) => {
        await call(api.POST(`/damage/{id}/${verb}`, { params: { path: { id: String(of.id) } }, headers }));
        return `The list shows what is left of the damage to ${of.name}.`;
      }}
    />
  );
  return (
    <Action needs="admin" danger label={`${title}: ${of.name}`} dialog={dialog}>
      {title}
    </Action>
  );
}
