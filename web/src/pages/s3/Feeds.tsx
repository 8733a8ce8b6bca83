// The replication and the events of buckets, and the endpoints to which they go.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { capitalize, count, duration, listText, parseList } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None, Status } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel, Restricted } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { POLLED, S3Tabs, TITLE } from "./shared";

type Endpoint = Schemas["S3Endpoint"];
type Feed = Schemas["S3Feed"];

const useEndpoints = () =>
  useLive(["s3", "endpoints"], [], () => everything((page) => api.GET("/s3/endpoints", page)), POLLED);
const useFeeds = () => useLive(["s3", "feeds"], [], () => everything((page) => api.GET("/s3/feeds", page)), POLLED);
const feedPath = (name: string, endpoint: string) => ({ params: { path: { name, endpoint } } });

function FeedState({ state, error }: Feed) {
  const tone = state === "failing" ? "warn" : state === "disabled" ? "idle" : "ok";
  return (
    <>
      <Status tone={tone}>{capitalize(state)}</Status>
      {error && <div className="muted">{error}</div>}
    </>
  );
}

const FEED_COLUMNS: Columns<Feed> = [
  { title: "Bucket", kind: "wrap", cell: ({ bucket }) => bucket },
  { title: "Endpoint", kind: "wrap", cell: ({ endpoint }) => endpoint },
  {
    title: "Sends",
    kind: "wrap",
    cell: ({ kind, rules }) => `${kind === "bucket" ? "Objects" : "Events"}: ${rules.join("; ")}`,
  },
  { title: "State", kind: "wrap", cell: (feed) => <FeedState {...feed} /> },
  { title: "Pending", kind: "number", width: 90, cell: ({ pending }) => count(pending) },
  {
    title: "Lag",
    kind: "number",
    width: 90,
    cell: ({ lag_seconds }) => (lag_seconds > 0 ? duration(lag_seconds) : <None>None</None>),
  },
  {
    title: "Actions",
    kind: "actions",
    width: 90,
    cell: (feed) => (
      <Action
        needs="admin"
        danger
        label={`Delete ${feed.bucket} to ${feed.endpoint}`}
        dialog={<DeleteFeed {...feed} />}
      >
        Delete
      </Action>
    ),
  },
];

const ENDPOINT_COLUMNS: Columns<Endpoint> = [
  { title: "Name", kind: "wrap", cell: ({ name }) => name },
  { title: "Kind", width: 100, cell: ({ kind }) => capitalize(kind) },
  { title: "URL", kind: "wrap", cell: ({ url }) => url },
  { title: "Users", kind: "wrap", cell: ({ users }) => users.join(", ") },
  {
    title: "Actions",
    kind: "actions",
    width: 140,
    cell: (endpoint) => (
      <>
        <Action needs="admin" label={`Edit ${endpoint.name}`} dialog={<EditEndpoint old={endpoint} />}>
          Edit
        </Action>
        <Action
          needs="admin"
          danger
          label={`Delete ${endpoint.name}`}
          blocked={endpoint.buckets.length > 0 && "Buckets use it. Delete their feeds first."}
          dialog={<DeleteEndpoint {...endpoint} />}
        >
          Delete
        </Action>
      </>
    ),
  },
];

export function Feeds() {
  return (
    <Page title={TITLE}>
      <S3Tabs />
      <Restricted needs="admin">
        <FeedsPanel />
        <EndpointsPanel />
      </Restricted>
    </Page>
  );
}

/** The feeds of one bucket, or of all. */
export function FeedsPanel({ bucket }: { bucket?: string }) {
  const endpoints = useEndpoints().data ?? [];
  const add = (
    <Action
      needs="admin"
      blocked={endpoints.length === 0 && "Create an endpoint first, under Object storage."}
      dialog={<AddFeed bucket={bucket} endpoints={endpoints} />}
    >
      Add feed
    </Action>
  );
  const empty = <Empty title="No feeds">A feed replicates a bucket, or sends its events to a webhook.</Empty>;
  return (
    <Panel title="Replication and events" aside={add}>
      <Loaded query={useFeeds()}>
        {(rows) => (
          <Table
            label="Feeds"
            columns={bucket ? FEED_COLUMNS.slice(1) : FEED_COLUMNS}
            rows={rows.filter((feed) => !bucket || feed.bucket === bucket)}
            rowKey={(feed) => `${feed.bucket} ${feed.endpoint}`}
            empty={empty}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function EndpointsPanel() {
  const create = (
    <Action needs="admin" dialog={<EditEndpoint />}>
      Create endpoint
    </Action>
  );
  const empty = <Empty title="No endpoints">An endpoint is a bucket of another S3 service, or a webhook.</Empty>;
  return (
    <Panel title="Endpoints" aside={create}>
      <Loaded query={useEndpoints()}>
        {(rows) => (
          <Table label="Endpoints" columns={ENDPOINT_COLUMNS} rows={rows} rowKey={({ name }) => name} empty={empty} />
        )}
      </Loaded>
    </Panel>
  );
}

function AddFeed({ bucket, endpoints }: { bucket?: string; endpoints: Endpoint[] }) {
  const name = useField(bucket ?? "");
  const endpoint = useField(endpoints[0]?.name ?? "");
  const [prefix, suffix, events] = [useField(""), useField(""), useField("")];
  const deletes = useField(false);
  const isWebhook = endpoints.find((it) => it.name === endpoint.value)?.kind === "webhook";
  const body = isWebhook
    ? { prefix: prefix.value, suffix: suffix.value, events: parseList(events.value) }
    : { prefix: prefix.value, deletes: deletes.value };
  return (
    <ActionDialog
      title="Add a feed"
      submit="Add"
      blocked={name.value === "" && "Enter the name of a bucket."}
      command={cairn("s3 feed set", [name.value, endpoint.value], { ...body, events: body.events?.join(",") })}
      run={async () => {
        await call(api.PUT("/s3/buckets/{name}/feeds/{endpoint}", { ...feedPath(name.value, endpoint.value), body }));
        return `${name.value} now feeds ${endpoint.value}.`;
      }}
    >
      {!bucket && <TextField label="Bucket" autoFocus {...name} />}
      <SelectField
        label="Endpoint"
        hint="The feed replaces the rules that the bucket has for it."
        options={endpoints.map((it) => it.name)}
        {...endpoint}
      />
      <TextField label="Keys that start with" placeholder="Anything" {...prefix} />
      {isWebhook ? (
        <>
          <TextField label="Keys that end with" placeholder="Anything" {...suffix} />
          <TextField label="Events" placeholder="s3:ObjectCreated:*, s3:ObjectRemoved:*" {...events} />
        </>
      ) : (
        <Checkbox label="Deleting an object also deletes it at the destination" {...deletes} />
      )}
    </ActionDialog>
  );
}

function DeleteFeed(feed: Feed) {
  const { bucket, endpoint } = feed;
  return (
    <ActionDialog
      title={`Delete the feed from ${bucket} to ${endpoint}`}
      submit="Delete"
      loses="The changes that wait are not sent. What was sent stays at the endpoint."
      seen={seenAt("/s3/feeds", feed, "bucket", "endpoint", "rules")}
      command={cairn("s3 feed delete", [bucket, endpoint])}
      run={async () => {
        await call(api.DELETE("/s3/buckets/{name}/feeds/{endpoint}", feedPath(bucket, endpoint)));
        return `${bucket} no longer feeds ${endpoint}.`;
      }}
    />
  );
}

function EditEndpoint({ old }: { old?: Endpoint }) {
  const name = useField(old?.name ?? "");
  const kind = useField<Endpoint["kind"]>(old?.kind ?? "bucket");
  const users = useField(listText(old?.users ?? []));
  const [url, region, accessKey, secret] = [useField(""), useField(""), useField(""), useField("")];
  const isBucket = kind.value === "bucket";
  const settings = {
    url: url.value || undefined,
    users: users.value === listText(old?.users ?? []) ? undefined : parseList(users.value),
    region: (isBucket && region.value) || undefined,
    access_key: (isBucket && accessKey.value) || undefined,
    secret: secret.value || undefined,
  };
  const options = {
    url: settings.url,
    users: settings.users?.join(","),
    region: settings.region,
    "access-key": settings.access_key,
    "secret-file": settings.secret && "FILE",
  };
  const run = async () => {
    await (old
      ? call(api.PATCH("/s3/endpoints/{name}", { params: { path: { name: old.name } }, body: settings }))
      : call(api.POST("/s3/endpoints", { body: { name: name.value, kind: kind.value, settings } })));
    return `Saved endpoint ${name.value}.`;
  };
  const unchanged = old && "Unchanged";
  return (
    <ActionDialog
      title={old ? `Edit endpoint ${old.name}` : "Create an endpoint"}
      submit={old ? "Save" : "Create"}
      edits={old && settings}
      seen={old && seenAt("/s3/endpoints", old, "name", "url", "users")}
      blocked={!old && !(name.value && settings.url && settings.users) && "Enter a name, a URL and users."}
      command={
        old
          ? cairn("s3 endpoint set", [old.name], options)
          : cairn("s3 endpoint create", [name.value, kind.value], options)
      }
      run={run}
    >
      {!old && (
        <Fields>
          <TextField label="Name" autoFocus {...name} />
          <SelectField<Endpoint["kind"]>
            label="Kind"
            options={[
              ["bucket", "Bucket of an S3 service"],
              ["webhook", "Webhook"],
            ]}
            {...kind}
          />
        </Fields>
      )}
      <TextField label="URL" placeholder={unchanged ?? `https://HOST/${isBucket ? "BUCKET" : "PATH"}`} {...url} />
      <TextField label="S3 users" hint="Only their buckets may use it." {...users} />
      {isBucket && (
        <Fields>
          <TextField label="Region" placeholder={old?.region ?? "us-east-1"} {...region} />
          <TextField label="Access key" placeholder={old?.access_key ?? undefined} {...accessKey} />
        </Fields>
      )}
      <TextField
        label={isBucket ? "Secret key" : "Bearer token"}
        type="password"
        autoComplete="new-password"
        placeholder={unchanged}
        {...secret}
      />
    </ActionDialog>
  );
}

function DeleteEndpoint(endpoint: Endpoint) {
  const { name } = endpoint;
  return (
    <ActionDialog
      title={`Delete endpoint ${name}`}
      submit="Delete"
      loses="Its address and its credentials are forgotten. What was sent stays there."
      seen={seenAt("/s3/endpoints", endpoint, "name", "url")}
      command={cairn("s3 endpoint delete", [name])}
      run={async () => {
        await call(api.DELETE("/s3/endpoints/{name}", { params: { path: { name } } }));
        return `Deleted endpoint ${name}.`;
      }}
    />
  );
}
