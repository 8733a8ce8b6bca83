// What could be restored of each volume, directory and bucket.

import { useQuery } from "@tanstack/react-query";
import { type Schemas, api, everything, live } from "../../api/client";
import { useMay } from "../../api/session";
import { capitalize, errorText } from "../../lib/format";
import { None, Status, type Tone } from "../../ui/display";
import { Checkbox, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { WhenNs } from "../protection/shared";

type Item = Schemas["Coverage"];

const TONES: Record<Item["state"], Tone> = {
  uncovered: "warn",
  pending: "busy",
  missing: "bad",
  failing: "bad",
  covered: "ok",
};
/** Each listing costs requests to the targets. */
const PERIOD_MS = 30_000;

function describeRecoveryPoint({ recovery_point_ns, recovery_peer, recovery_error }: Item) {
  if (recovery_error) return <Status tone="bad">Missing</Status>;
  return (
    <>
      <WhenNs ns={recovery_point_ns} />
      {recovery_peer && <p className="muted">in {recovery_peer}</p>}
    </>
  );
}

function describeSchedule({ kind, policies, targets }: Item) {
  if (kind === "configuration") {
    return targets.length > 0 ? `On each change to ${targets.join(", ")}` : <None>Needs a target with a key</None>;
  }
  return policies.length > 0 ? `${policies.join(", ")} to ${targets.join(", ")}` : <None>No policy</None>;
}

const COLUMNS: Columns<Item> = [
  { title: "Kind", width: 120, cell: ({ kind }) => capitalize(kind) },
  {
    title: "Name",
    kind: "wrap",
    cell: ({ name, error, recovery_error }) => (
      <>
        {name}
        {error && <p className="muted">{errorText(error)}</p>}
        {recovery_error && <p className="muted">{errorText(recovery_error)}</p>}
      </>
    ),
  },
  { title: "State", width: 130, cell: ({ state }) => <Status tone={TONES[state]}>{capitalize(state)}</Status> },
  { title: "Schedule", kind: "wrap", cell: describeSchedule },
  { title: "Last backup", width: 120, cell: ({ last_backup_ns }) => <WhenNs ns={last_backup_ns} /> },
  { title: "Last snapshot", width: 120, cell: ({ last_snapshot_ns }) => <WhenNs ns={last_snapshot_ns} /> },
  { title: "Recovery point", width: 130, cell: describeRecoveryPoint },
];

/** It names directories, which viewers may not list. */
export function BackupCoverage() {
  if (useMay("operator")) return <CoveragePanel />;
  return (
    <Panel title="Coverage">
      <Empty title="Not available to you">The coverage needs the role operator.</Empty>
    </Panel>
  );
}

function CoveragePanel() {
  const read = () => everything((page) => api.GET("/backup-coverage", page));
  const query = useQuery(live(["backup-coverage"], [], read, { refetchInterval: PERIOD_MS }));
  const showsAll = useField(false);
  const empty = (
    <Empty title="Everything is covered">The configuration and all volumes, files and buckets have backups.</Empty>
  );
  return (
    <Panel title="Coverage" aside={<Checkbox label="Show what is covered" {...showsAll} />}>
      <Loaded query={query}>
        {(items) => (
          <Table
            label="Coverage"
            columns={COLUMNS}
            rows={items.filter(({ state, unprotected }) => showsAll.value || unprotected || state !== "covered")}
            rowKey={({ kind, name }) => `${kind} ${name}`}
            empty={empty}
          />
        )}
      </Loaded>
    </Panel>
  );
}
