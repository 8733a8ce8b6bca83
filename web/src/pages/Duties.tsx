// The background work of agents, gateways and other services.

import { useQuery } from "@tanstack/react-query";
import { type Schemas, api, everything, live } from "../api/client";
import { GAUGE_PERIOD_MS } from "../api/queries";
import { useSeesCluster } from "../api/session";
import { errorText } from "../lib/format";
import { None } from "../ui/display";
import { Empty, Loaded, Panel } from "../ui/layout";
import { State } from "../ui/states";
import { type Columns, Table } from "../ui/Table";

type Duty = Schemas["Duty"];

const COLUMNS: Columns<Duty> = [
  { title: "Host", width: 160, cell: ({ host }) => host },
  { title: "Service", width: 100, cell: ({ service }) => service },
  { title: "Duty", width: 180, cell: ({ name }) => name },
  { title: "State", width: 120, cell: ({ state }) => <State state={state} /> },
  { title: "Failures", width: 100, kind: "number", cell: ({ failures_total }) => failures_total },
  {
    title: "Last error",
    kind: "wrap",
    cell: ({ reason, last_error }) => {
      const error = reason ?? last_error;
      return error ? errorText(error) : <None />;
    },
  },
];

const rank = ({ state }: Duty) => (state === "ok" ? 1 : 0);
const keyOf = ({ client, name }: Duty) => `${client}/${name}`;

export function Duties() {
  const enabled = useSeesCluster();
  const read = () => everything((page) => api.GET("/duties", page));
  const query = useQuery(live(["duties"], ["clients"], read, { refetchInterval: GAUGE_PERIOD_MS, enabled }));
  if (!enabled) {
    return null;
  }
  const empty = <Empty title="No background work">Agents, gateways and other services report theirs here.</Empty>;
  return (
    <Panel title="Background work">
      <Loaded query={query}>
        {(duties) => {
          const rows = [...duties].sort((a, b) => rank(a) - rank(b));
          return <Table label="Background work" columns={COLUMNS} rows={rows} rowKey={keyOf} empty={empty} />;
        }}
      </Loaded>
    </Panel>
  );
}
