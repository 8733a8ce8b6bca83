// The usage of a month, for billing.

import { type Schemas, api, call, messageOf, useLive } from "../api/client";
import { useOwnProject, useSeesCluster } from "../api/session";
import { setParameters, useChoice, useParameter } from "../lib/browser";
import { bytes, count } from "../lib/format";
import { Button, Segments } from "../ui/Button";
import { toast } from "../ui/dialogs";
import { None, Notice } from "../ui/display";
import { Search } from "../ui/fields";
import { Empty, Loaded, Page, Panel } from "../ui/layout";
import { type Column, type Columns, Table } from "../ui/Table";
import { THROUGH_MANAGER, save } from "./hosts/downloads";

type Row = Schemas["UsageRow"];

const ROWS_MAX = 1000;
const MONTHS_KEPT = 36;
const GIB = 2 ** 30;

const OF_VOLUMES = {
  volume: "By volume",
  tag: "By tag",
  tier: "By tier",
  project: "By project",
  template: "By template",
};
const OF_S3 = { user: "By S3 user", bucket: "By bucket" };

const figure = (title: string, cell: (row: Row) => string): Column<Row> => ({ title, kind: "number", cell });

function gibHours(byteHours: number): string {
  return (byteHours / GIB).toLocaleString("en-US", { minimumFractionDigits: 2, maximumFractionDigits: 2 });
}

const STORED = figure("Stored GiB-h", (row) => gibHours(row.stored_byte_hours));

const VOLUME_COLUMNS: Columns<Row> = [
  { title: "Tier", cell: (row) => `${row.tier ?? ""}${row.in_trash ? ", in the trash" : ""}` },
  figure("Provisioned GiB-h", (row) => gibHours(row.provisioned_byte_hours)),
  STORED,
  figure("Raw GiB-h", (row) => gibHours(row.raw_byte_hours)),
];

const S3_COLUMNS: Columns<Row> = [
  { title: "User", cell: (row) => row.user ?? row.user_id },
  STORED,
  figure("Reads", (row) => count(row.read_requests)),
  figure("Writes", (row) => count(row.write_requests)),
  figure("Deletes", (row) => count(row.delete_requests)),
  figure("Throttled", (row) => count(row.throttled_requests)),
  figure("Received", (row) => bytes(row.received_bytes)),
  figure("Sent", (row) => bytes(row.sent_bytes)),
];

function columnsOf(by: string, tag: string | undefined): Columns<Row> {
  return [
    (by === "volume" || by === "bucket") && { title: "Name", cell: (row) => row.name ?? <None>No bucket</None> },
    by === "volume" && { title: "ID", width: 90, cell: (row) => row.id },
    by === "project" && { title: "Project", cell: (row) => row.project },
    by === "project" && { title: "Kind", cell: (row) => row.kind },
    (by === "project" || by === "template") && { title: "Template", cell: (row) => row.template ?? <None /> },
    tag !== undefined && { title: "Tag value", cell: (row) => row.tag_value ?? <None>No tag</None> },
    ...(by in OF_S3 ? S3_COLUMNS : VOLUME_COLUMNS),
  ];
}

function earlierMonths(): string[] {
  const now = new Date();
  const start = (age: number) => new Date(Date.UTC(now.getUTCFullYear(), now.getUTCMonth() - age));
  return Array.from({ length: MONTHS_KEPT }, (_, index) =>
    start(index + 1)
      .toISOString()
      .slice(0, "YYYY-MM".length),
  );
}

export function Usage() {
  const seesCluster = useSeesCluster();
  const seesS3 = useOwnProject() !== undefined || seesCluster;
  const groupings: Record<string, string> = { ...OF_VOLUMES, ...(seesS3 && OF_S3) };
  const [by, setBy] = useChoice<string>("by", ["volume", ...Object.keys(groupings)]);
  const month = useParameter("month");
  const typedTag = useParameter("tag").trim();
  const takesTag = by === "volume" || by === "tag";
  const tag = takesTag && typedTag !== "" ? typedTag : undefined;
  const problem = by === "tag" && tag === undefined && "Enter the key of a tag.";
  const query = { month: month || undefined, by, tag };
  const read = () => call(api.GET("/usage/monthly", { params: { query: { ...query, rows_max: ROWS_MAX } } }));
  const usage = useLive(["usage", query], [], read, { enabled: !problem });
  const download = () => {
    const request = api.GET("/usage/monthly/csv", { params: { query }, parseAs: "blob" });
    // The present month grows, and the table must agree with the file.
    void usage.refetch();
    void save(request).catch(messageOf).then(toast);
  };
  const actions = (
    <Button blocked={THROUGH_MANAGER || problem} onClick={download}>
      Download CSV
    </Button>
  );
  return (
    <Page title="Usage" actions={actions}>
      <div className="row">
        <select aria-label="Month" value={month} onChange={(event) => setParameters({ month: event.target.value })}>
          <option value="">This month</option>
          {earlierMonths().map((earlier) => (
            <option key={earlier}>{earlier}</option>
          ))}
        </select>
        <Segments label="Rows" value={by} options={groupings} onChange={setBy} />
        {takesTag && <Search name="tag" label="Key of a tag" />}
      </div>
      {usage.data && usage.data.unsampled_hours > 0 && (
        <Notice tone="warn">
          {usage.data.unsampled_hours.toFixed(2)} hours of {usage.data.month} have no samples. The GiB-hours leave them
          out.
        </Notice>
      )}
      {usage.data && usage.data.total > ROWS_MAX && (
        <Notice>
          These are the first {count(ROWS_MAX)} of {count(usage.data.total)} rows. The CSV file has all.
        </Notice>
      )}
      <Panel title={usage.data && `${usage.data.month} (UTC)${usage.data.is_final ? "" : ", not final"}`}>
        {problem ? (
          <Empty title="No tag">{problem}</Empty>
        ) : (
          <Loaded query={usage}>
            {({ rows }) => (
              <Table
                label="Usage"
                columns={columnsOf(by, tag)}
                rows={rows}
                rowKey={(row) => rows.indexOf(row)}
                empty={<Empty title="No usage in this month" />}
              />
            )}
          </Loaded>
        )}
      </Panel>
    </Page>
  );
}
