// The physical drives of the hosts, with their SMART health.

import { type Schemas, api, everything, useLive } from "../../api/client";
import { NONE, bytes } from "../../lib/format";
import { Status, type Tone } from "../../ui/display";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";

type Drive = Schemas["Drive"];

const PERIOD_MS = 60_000;
const HEALTH: Record<string, [Tone, string]> = {
  ok: ["ok", "OK"],
  warning: ["warn", "Warning"],
  stale: ["idle", "Not reported"],
};

function Health({ drive }: { drive: Drive }) {
  const [tone, text] = HEALTH[drive.health] ?? ["idle", "Unknown"];
  return <Status tone={tone}>{text}</Status>;
}

const withUnit = (value: number | null | undefined, unit: string) =>
  typeof value === "number" ? `${value}${unit}` : NONE;

const COLUMNS: Columns<Drive> = [
  { title: "Host", width: 130, cell: ({ host }) => host },
  { title: "Drive", width: 90, cell: ({ name }) => name },
  { title: "Health", width: 120, cell: (drive) => <Health drive={drive} /> },
  { title: "Model and serial", kind: "wrap", cell: ({ model, serial }) => `${model} ${serial}` },
  { title: "Size", width: 90, kind: "number", cell: ({ capacity }) => bytes(capacity) },
  { title: "Temp.", width: 70, kind: "number", cell: ({ temperature }) => withUnit(temperature, " °C") },
  { title: "Wear", width: 70, kind: "number", cell: ({ wear_percent }) => withUnit(wear_percent, "%") },
  { title: "Details", kind: "wrap", cell: ({ details }) => details.join(", ") },
];

const rank = ({ health }: Drive) => (health === "warning" ? 0 : 1);

export function Drives() {
  const read = () => everything((page) => api.GET("/drives", page));
  const empty = (
    <Empty title="No host reports its drives">
      Enable <code>cairn-send-diskinfo@CLUSTER.timer</code> on each host.
    </Empty>
  );
  return (
    <Panel title="Drive health">
      <Loaded query={useLive(["drives"], ["alerts"], read, { refetchInterval: PERIOD_MS })}>
        {(all) => (
          <Table
            label="Drive health"
            columns={COLUMNS}
            rows={[...all].sort((a, b) => rank(a) - rank(b) || a.host.localeCompare(b.host))}
            rowKey={({ host_id, name, serial }) => `${host_id}/${name} ${serial}`}
            empty={empty}
          />
        )}
      </Loaded>
    </Panel>
  );
}
