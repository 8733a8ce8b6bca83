// The buckets of all S3 users.

import { Link } from "wouter";
import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { route, seenAt } from "../../api/seen";
import { useMay } from "../../api/session";
import { cairn } from "../../lib/command";
import { bytes, capitalize, plural } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Badge } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import {
  POLLED,
  S3Tabs,
  TITLE,
  USAGE_COLUMNS,
  bucketUrl,
  exposureOf,
  useQuota,
  useS3Users,
  useSettings,
} from "./shared";

type Bucket = Schemas["S3Bucket"];

const COLUMNS: Columns<Bucket> = [
  { title: "Name", cell: (bucket) => <BucketName bucket={bucket} /> },
  { title: "Owner", width: 130, cell: ({ owner }) => owner },
  { title: "Versioning", width: 100, cell: ({ versioning }) => capitalize(versioning) },
  ...USAGE_COLUMNS,
  {
    title: "Actions",
    kind: "actions",
    width: 210,
    cell: (bucket) => (
      <>
        <Action needs="admin" label={`Quota of ${bucket.name}`} dialog={<SetQuota bucket={bucket} />}>
          Quota
        </Action>
        <Action needs="admin" label={`Owner of ${bucket.name}`} dialog={<SetOwner bucket={bucket} />}>
          Owner
        </Action>
        <Action needs="admin" danger label={`Delete ${bucket.name}`} dialog={<DeleteBucket bucket={bucket} />}>
          Delete
        </Action>
      </>
    ),
  },
];

function BucketName({ bucket: { name, grants, configured } }: { bucket: Bucket }) {
  const isAdmin = useMay("admin");
  const hasPublicAcl = grants.some((grant) => grant.startsWith("(everyone)"));
  const mayBePublic = hasPublicAcl || configured.includes("policy");
  // Only admins may read the settings, which tell what is in effect.
  const { data: settings } = useSettings(name, { enabled: isAdmin && mayBePublic });
  const warning = mayBePublic && settings ? exposureOf(settings) : hasPublicAcl && "Public ACL";
  return (
    <>
      <Link href={bucketUrl(name)}>{name}</Link> {warning && <Badge tone="warn">{warning}</Badge>}
    </>
  );
}

export function Buckets() {
  const buckets = useLive(["s3", "buckets"], [], () => everything((page) => api.GET("/s3/buckets", page)), POLLED);
  const empty = <Empty title="No buckets">Create one here or with an S3 client.</Empty>;
  const users = useS3Users().data?.map((user) => user.name) ?? [];
  const create = (
    <Action
      needs="admin"
      primary
      blocked={users.length === 0 && "Create an S3 user first."}
      dialog={<CreateBucket users={users} />}
    >
      Create bucket
    </Action>
  );
  return (
    <Page title={TITLE} actions={create}>
      <S3Tabs />
      <Panel>
        <Loaded query={buckets}>
          {(rows) => <Table label="Buckets" columns={COLUMNS} rows={rows} rowKey={({ name }) => name} empty={empty} />}
        </Loaded>
      </Panel>
    </Page>
  );
}

function CreateBucket({ users }: { users: string[] }) {
  const [name, owner, versioned, quota] = [useField(""), useField(users[0] ?? ""), useField(false), useQuota()];
  const settings = { owner: owner.value, versioned: versioned.value };
  return (
    <ActionDialog
      title="Create a bucket"
      submit="Create"
      blocked={name.value === "" ? "Enter a name." : quota.problem}
      command={cairn("s3 bucket create", [name.value || "NAME"], { ...settings, ...quota.options })}
      run={async () => {
        await call(api.POST("/s3/buckets", { body: { name: name.value, ...settings, ...quota.body } }));
        return `Created bucket ${name.value}.`;
      }}
    >
      <Fields>
        <TextField label="Name" placeholder="photos" {...name} />
        <SelectField label="Owner" options={users} {...owner} />
      </Fields>
      {quota.fields}
      <Checkbox label="Keep old versions" {...versioned} />
    </ActionDialog>
  );
}

function SetQuota({ bucket: { name, quota: before } }: { bucket: Bucket }) {
  const quota = useQuota(before);
  return (
    <ActionDialog
      title={`Quota of bucket ${name}`}
      submit="Save"
      blocked={quota.blocked}
      command={cairn("s3 bucket set", [name], quota.options)}
      seen={seenAt(route`/s3/buckets/${name}`, { quota: before }, "quota")}
      run={async (headers) => {
        await call(api.PATCH("/s3/buckets/{name}", { params: { path: { name } }, body: quota.body, headers }));
        return `Changed the quota of bucket ${name}.`;
      }}
    >
      {quota.fields}
    </ActionDialog>
  );
}

function SetOwner({ bucket: { name, owner: before } }: { bucket: Bucket }) {
  const owner = useField(before);
  const users = useS3Users().data?.map((user) => user.name) ?? [before];
  return (
    <ActionDialog
      title={`Owner of bucket ${name}`}
      submit="Transfer"
      blocked={owner.value === before && "Choose another user."}
      command={cairn("s3 bucket set-owner", [name, owner.value])}
      seen={seenAt(route`/s3/buckets/${name}`, { owner: before }, "owner")}
      run={async (headers) => {
        await call(
          api.PATCH("/s3/buckets/{name}", { params: { path: { name } }, body: { owner: owner.value }, headers }),
        );
        return `Bucket ${name} now belongs to ${owner.value}.`;
      }}
    >
      <SelectField
        label="Owner"
        options={users}
        hint={`The objects of ${before} go with the bucket. Its policy stays as it is.`}
        {...owner}
      />
    </ActionDialog>
  );
}

function DeleteBucket({ bucket }: { bucket: Bucket }) {
  const { name, usage } = bucket;
  const content = `${plural(usage.objects, "object")} (${bytes(usage.bytes)})`;
  return (
    <ActionDialog
      title={`Delete bucket ${name}`}
      submit="Delete"
      loses={`Its content is lost for good, including old versions: ${content}.`}
      confirmWord={name}
      command={cairn("s3 bucket delete", [name])}
      seen={seenAt(route`/s3/buckets/${name}`, bucket, "id", "owner", "usage")}
      run={async (headers) => {
        await call(api.DELETE("/s3/buckets/{name}", { params: { path: { name }, query: { confirm: true } }, headers }));
        return `Deleted bucket ${name}.`;
      }}
    />
  );
}
