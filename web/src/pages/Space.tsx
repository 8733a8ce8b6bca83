// What holds the space of the cluster. Counting asks every chunk server, so it is done only on this page.

import { type Schemas, api, call, useLive } from "../api/client";
import { bytes, capitalize } from "../lib/format";
import { Meter } from "../ui/display";
import { Empty, Loaded, Page, Panel } from "../ui/layout";
import { type Columns, Table } from "../ui/Table";
import { describeCompressed } from "./volumes/settings";

type Holder = Schemas["SpaceHolder"];

const PERIOD_MS = 60_000;

const KIND: Columns<Holder> = [{ title: "Kind", cell: ({ kind }) => capitalize(kind) }];
const RAW: Columns<Holder> = [{ title: "Raw space", width: 140, cell: ({ raw_bytes }) => bytes(raw_bytes) }];
const VOLUME: Columns<Holder> = [{ title: "Volume", cell: ({ volume }) => volume }];

const key = ({ kind, volume }: Holder) => `${kind} ${volume ?? ""}`;

export function Space() {
  const query = useLive(["space"], [], () => call(api.GET("/space")), { refetchInterval: PERIOD_MS });
  const empty = <Empty title="No volume holds any space">Files and buckets are counted above.</Empty>;
  return (
    <Page title="Space">
      <Loaded query={query}>
        {(report) => (
          <>
            <Panel title="What holds the space">
              <div className="body stack tight">
                <p className="headline">
                  {bytes(report.used_bytes)} <span className="muted">used of {bytes(report.capacity_bytes)} raw</span>
                </p>
                <Meter label="Raw space used" value={report.used_bytes} total={report.capacity_bytes} />
                {report.compressed && <p>Compression has reduced {describeCompressed(report.compressed)}.</p>}
                {report.repair_warning && <p className="warn">{report.repair_warning}.</p>}
                {report.is_estimate && <p className="muted">Some volumes could not be counted, and are estimated.</p>}
              </div>
              <Table label="Kinds of data" columns={[...KIND, ...RAW]} rows={report.kinds} rowKey={key} empty={empty} />
            </Panel>
            <Panel title="Largest volumes and snapshots">
              <Table
                label="Largest volumes and snapshots"
                columns={[...VOLUME, ...KIND, ...RAW]}
                rows={report.largest}
                rowKey={key}
                empty={empty}
              />
            </Panel>
          </>
        )}
      </Loaded>
    </Page>
  );
}
