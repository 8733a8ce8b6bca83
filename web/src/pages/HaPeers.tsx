// The peers whose resources this cluster runs after a failover.

import { api, call, useLive } from "../api/client";
import { cairn } from "../lib/command";
import { Action, ActionDialog } from "../ui/dialogs";
import { Status } from "../ui/display";
import { Panel } from "../ui/layout";
import { type Columns, Table } from "../ui/Table";
import { usePeers } from "./protection/shared";

interface Consent {
  name: string;
  isGiven: boolean;
}

const PERIOD_MS = 2000;
const verbOf = ({ isGiven }: Consent) => (isGiven ? "Revoke" : "Accept");

const COLUMNS: Columns<Consent> = [
  { title: "Peer", width: 160, cell: ({ name }) => name },
  {
    title: "Its resources",
    cell: ({ isGiven }) => <Status tone={isGiven ? "ok" : "idle"}>{isGiven ? "Accepted" : "Not accepted"}</Status>,
  },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: (consent) => (
      <Action needs="admin" label={`${verbOf(consent)} ${consent.name}`} dialog={<Change {...consent} />}>
        {verbOf(consent)}
      </Action>
    ),
  },
];

export function HaPeers() {
  const peers = usePeers().data;
  const { data } = useLive(["ha", "peers"], [], () => call(api.GET("/ha/peers")), { refetchInterval: PERIOD_MS });
  if (!data || !peers?.length) return null;
  const rows = peers.map(({ name }) => ({ name, isGiven: data.accepted.includes(name) }));
  return (
    <Panel title="Recovery for peers">
      <Table label="Recovery for peers" columns={COLUMNS} rows={rows} rowKey={({ name }) => name} empty={null} />
    </Panel>
  );
}

function Change(consent: Consent) {
  const { name, isGiven } = consent;
  const path = { params: { path: { name } } };
  return (
    <ActionDialog
      title={`${verbOf(consent)} the resources of ${name}`}
      submit={verbOf(consent)}
      command={cairn("ha accept", [name], { revoke: isGiven })}
      run={async () => {
        if (isGiven) await call(api.DELETE("/ha/peers/{name}", path));
        else await call(api.PUT("/ha/peers/{name}", path));
        return `The resources of ${name} are ${isGiven ? "no longer " : ""}accepted.`;
      }}
    >
      <p>
        {isGiven
          ? "The copies that stand by are removed, and do not start after a failover."
          : `The admins of ${name} can then run here whatever each node allows. With --define-domains, that equals root.`}
      </p>
    </ActionDialog>
  );
}
