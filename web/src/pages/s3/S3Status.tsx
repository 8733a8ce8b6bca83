// The sums and the redundancy of the object store, and its gateways.

import { type Schemas, api, call, useLive } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, count, plural } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Figures, None, Status } from "../../ui/display";
import { TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { POLLED, S3Tabs, TITLE } from "./shared";
import { WebsiteHosts } from "./WebsiteHosts";

const SHARDS_MAX = 128;

const COLUMNS: Columns<Schemas["S3Gateway"]> = [
  { title: "Address", cell: ({ endpoint }) => <code>{endpoint}</code> },
  { title: "Host", cell: ({ host }) => host },
  { title: "Shards", cell: ({ shards }) => shards.join(", ") || <None /> },
];

function SetRedundancy({ status }: { status?: Schemas["S3Status"] }) {
  const before = status?.encoding ?? status?.replicas ?? "";
  const field = useField(before);
  const scheme = field.value.trim();
  const error = !/^\d+([:+]\d+)?$/.test(scheme) && "Enter replicas as 3 or 3:2, or an encoding as 3+2.";
  const body = scheme.includes("+") ? { encoding: scheme } : { replicas: scheme };
  return (
    <ActionDialog
      title="Redundancy of the object store"
      submit="Save"
      blocked={error || (scheme === before && "Nothing is changed yet.")}
      command={cairn("s3 set", [], body)}
      seen={status && seenAt("/s3", status, "replicas", "encoding")}
      run={async (headers) => {
        await call(api.PATCH("/s3", { body, headers }));
        return `The store now uses ${scheme}.`;
      }}
    >
      <TextField label="Replicas or encoding" placeholder="3:2 or 3+2" error={error} {...field} />
      <p>Existing objects are converted while they are in use. An encoding M+N needs M+N failure domains.</p>
    </ActionDialog>
  );
}

function SplitShards({ before }: { before: number }) {
  const field = useField(String(Math.min(2 * before, SHARDS_MAX)));
  const shards = Number(field.value);
  const isValid = Number.isInteger(shards) && shards > before && shards <= SHARDS_MAX;
  const error = !isValid && `Enter a number above ${before}, and at most ${SHARDS_MAX}.`;
  return (
    <ActionDialog
      title="Split the shards of the object store"
      submit="Split"
      blocked={error}
      command={cairn("s3 split", [], { shards: String(shards) })}
      run={async () => {
        await call(api.PATCH("/s3", { body: { shards } }));
        return `The store is being split into ${shards} shards.`;
      }}
    >
      <TextField label="Shards" error={error} {...field} />
      <p>Each split copies half the objects of one shard while they are in use. Shards cannot be merged again.</p>
    </ActionDialog>
  );
}

function SwitchAccessLog({ isOn }: { isOn: boolean }) {
  const wanted = isOn ? "off" : "on";
  return (
    <ActionDialog
      title={`Switch the access log ${wanted}`}
      submit={`Switch ${wanted}`}
      command={cairn("s3 set", [], { "access-log": wanted })}
      run={async () => {
        await call(api.PATCH("/s3", { body: { access_log: !isOn } }));
        return `The access log is ${wanted}.`;
      }}
    >
      <p>
        While it is on, each gateway logs its requests in <code>/var/log/cairn/s3</code> on its host, and keeps 1 GiB.
      </p>
    </ActionDialog>
  );
}

function SwitchCompression({ isOn }: { isOn: boolean }) {
  const body = { compression: isOn ? "none" : "zstd" };
  const wanted = isOn ? "off" : "on";
  return (
    <ActionDialog
      title={`Switch compression ${wanted}`}
      submit={`Switch ${wanted}`}
      command={cairn("s3 set", [], body)}
      run={async () => {
        await call(api.PATCH("/s3", { body }));
        return `Compression is ${wanted}.`;
      }}
    >
      <p>Existing objects are converted while they are in use. New ones are compressed once they rest.</p>
    </ActionDialog>
  );
}

type Scheme = Pick<Schemas["S3Status"], "encoding" | "replicas" | "shards_converting">;

function Redundancy({ encoding, replicas, shards_converting: converting }: Scheme) {
  return (
    <>
      {encoding ?? replicas ?? <None>Default</None>}
      {converting > 0 && <None> converting {plural(converting, "shard")}</None>}
    </>
  );
}

export function S3Status() {
  const status = useLive(["s3", "status"], ["clients"], () => call(api.GET("/s3")), POLLED);
  const empty = (
    <Empty title="No gateway is running">
      Start one with <code>cairn s3 serve</code>.
    </Empty>
  );
  const present = status.data?.shards ?? 0;
  const actions = (
    <>
      {present > 0 && present < SHARDS_MAX && (
        <Action needs="admin" dialog={<SplitShards before={present} />}>
          Split shards
        </Action>
      )}
      {status.data?.access_log !== undefined && (
        <Action needs="admin" dialog={<SwitchAccessLog isOn={status.data.access_log} />}>
          Access log
        </Action>
      )}
      {status.data?.compression && (
        <Action needs="admin" dialog={<SwitchCompression isOn={status.data.compression !== "none"} />}>
          Compression
        </Action>
      )}
      <Action
        needs="admin"
        blocked={!status.data && "The status is still loading."}
        dialog={<SetRedundancy status={status.data} />}
      >
        Set redundancy
      </Action>
    </>
  );
  return (
    <Page title={TITLE} actions={actions}>
      <S3Tabs />
      <Panel title="Store">
        <Loaded query={status}>
          {({ shards, shards_served: served, shards_wanted: wanted, users, buckets, usage, access_log, ...scheme }) => (
            <div className="body">
              <Figures>
                {{
                  "Shards served":
                    shards === 0 ? (
                      <None>None yet</None>
                    ) : (
                      <Status tone={served === shards ? "ok" : "bad"}>
                        {served} of {shards}
                        {wanted > shards && `, splitting to ${wanted}`}
                      </Status>
                    ),
                  Redundancy: <Redundancy {...scheme} />,
                  Compression: scheme.compression === "zstd" ? "zstd" : "Off",
                  Users: count(users),
                  Buckets: count(buckets),
                  "Objects and versions": count(usage.objects),
                  Size: bytes(usage.bytes),
                  "Access log": access_log ? "On" : "Off",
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
      {status.data?.website_hosts && <WebsiteHosts hosts={status.data.website_hosts} />}
    </Page>
  );
}
