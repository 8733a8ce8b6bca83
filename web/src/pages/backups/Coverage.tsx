// What no policy backs up, and what has no good backup yet.

import { useQuery } from "@tanstack/react-query";
import { type Schemas, api, everything, live } from "../../api/client";
import { useMay } from "../../api/session";
import { capitalize, sentence } from "../../lib/format";
import { None, Status, type Tone } from "../../ui/display";
import { Checkbox, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { POLLED, WhenNs } from "../protection/shared";

type Item = Schemas["Coverage"];

const TONES: Record<Item["state"], Tone> = { uncovered: "warn", pending: "busy", failing: "bad", covered: "ok" };

function describeSchedule({ kind, policies, targets }: Item) {
  if (kind === "configuration") {
    return targets.length > 0 ? `On each change to ${targets.join(", ")}` : <None>Needs a target with a key</None>;
  }
  return policies.length > 0 ? `${policies.join(", ")} to ${targets.join(", ")}` : <None>No policy</None>;
}

const COLUMNS: Columns<Item> = [
  { title: "Kind", width: 130, cell: ({ kind }) => capitalize(kind) },
  {
    title: "Name",
    kind: "wrap",
    cell: ({ name, error }) => (
      <>
        {name}
        {error && <p className="muted">{sentence(error)}</p>}
      </>
    ),
  },
  { title: "State", width: 130, cell: ({ state }) => <Status tone={TONES[state]}>{capitalize(state)}</Status> },
  { title: "Schedule", kind: "wrap", cell: describeSchedule },
  { title: "Last backup", width: 140, cell: ({ last_backup_ns }) => <WhenNs ns={last_backup_ns} /> },
];

/** It names directories, which viewers may not list. */
export function BackupCoverage() {
  return useMay("operator") && <CoveragePanel />;
}

function CoveragePanel() {
  const read = () => everything((page) => api.GET("/backup-coverage", page));
  const query = useQuery(live(["backup-coverage"], [], read, POLLED));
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
            rows={items.filter(({ state }) => showsAll.value || state !== "covered")}
            rowKey={({ kind, name }) => `${kind} ${name}`}
            empty={empty}
          />
        )}
      </Loaded>
    </Panel>
  );
}
