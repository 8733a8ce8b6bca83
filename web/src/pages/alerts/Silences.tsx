// The silences that are in effect.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None, When } from "../../ui/display";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { AlertTabs, CreateSilence } from "./shared";

type Silence = Schemas["Silence"];

const ANY = <None>Any</None>;
/** Silences expire without an event. */
const EXPIRY_PERIOD_MS = 30_000;

const COLUMNS: Columns<Silence> = [
  { title: "Rule", width: 200, cell: ({ rule }) => (rule ? <code>{rule}</code> : ANY) },
  { title: "Subject", width: 110, cell: ({ subject }) => subject ?? ANY },
  { title: "Host", width: 130, cell: ({ host }) => host ?? ANY },
  { title: "Comment", kind: "wrap", cell: ({ comment }) => comment || <None /> },
  { title: "Created by", width: 140, cell: (silence) => silence.created_by },
  { title: "Ends", width: 100, cell: ({ until }) => <When seconds={until} /> },
  {
    title: "Actions",
    kind: "actions",
    width: 90,
    cell: ({ id }) => (
      <Action needs="operator" label={`End silence ${id}`} dialog={<EndSilence id={id} />}>
        End
      </Action>
    ),
  },
];

export function Silences() {
  const read = () => everything((page) => api.GET("/silences", page));
  const silences = useLive(["silences"], ["alerts"], read, { refetchInterval: EXPIRY_PERIOD_MS });
  const create = (
    <Action needs="operator" primary dialog={<CreateSilence />}>
      Create silence
    </Action>
  );
  const empty = (
    <Empty title="No silences">A silence holds back notifications for a while, as during maintenance.</Empty>
  );
  return (
    <Page title="Alerts" actions={create}>
      <AlertTabs />
      <Panel>
        <Loaded query={silences}>
          {(rows) => <Table label="Silences" columns={COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />}
        </Loaded>
      </Panel>
    </Page>
  );
}

function EndSilence({ id }: { id: string }) {
  return (
    <ActionDialog
      title="End the silence"
      submit="End silence"
      command={cairn("silence delete", [id])}
      run={async () => {
        await call(api.DELETE("/silences/{id}", { params: { path: { id } } }));
        return "Ended the silence.";
      }}
    >
      <p>The channels will be told of the matching alerts that are still active.</p>
    </ActionDialog>
  );
}
