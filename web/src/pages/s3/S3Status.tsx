// The sums of the object store, and its gateways.

import { type Schemas, api, call, useLive } from "../../api/client";
import { bytes, count } from "../../lib/format";
import { Figures, None, Status } from "../../ui/display";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { POLLED, S3Tabs, TITLE } from "./shared";

const COLUMNS: Columns<Schemas["S3Gateway"]> = [
  { title: "Address", cell: ({ endpoint }) => <code>{endpoint}</code> },
  { title: "Host", cell: ({ host }) => host },
  { title: "Shards", cell: ({ shards }) => shards.join(", ") || <None /> },
];

export function S3Status() {
  const status = useLive(["s3", "status"], ["clients"], () => call(api.GET("/s3")), POLLED);
  const empty = (
    <Empty title="No gateway is running">
      Start one with <code>cairn s3 serve</code>.
    </Empty>
  );
  return (
    <Page title={TITLE}>
      <S3Tabs />
      <Panel title="Store">
        <Loaded query={status}>
          {({ shards, shards_served: served, users, buckets, usage }) => (
            <div className="body">
              <Figures>
                {{
                  "Shards served":
                    shards === 0 ? (
                      <None>None yet</None>
                    ) : (
                      <Status tone={served === shards ? "ok" : "bad"}>
                        {served} of {shards}
                      </Status>
                    ),
                  Users: count(users),
                  Buckets: count(buckets),
                  Objects: count(usage.objects),
                  Size: bytes(usage.bytes),
                }}
              </Figures>
            </div>
          )}
        </Loaded>
      </Panel>
      <Panel title="Gateways">
        <Loaded query={status}>
          {({ gateways }) => (
            <Table
              label="Gateways"
              columns={COLUMNS}
              rows={gateways}
              rowKey={(gateway) => gateways.indexOf(gateway)}
              empty={empty}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}
