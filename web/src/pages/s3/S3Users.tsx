// The users of object storage, and their access keys.

import { type Schemas, api, call } from "../../api/client";
import { route, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bandwidth, count, exactSize, parseCount, parseRate } from "../../lib/format";
import { Action, ActionDialog, Dialog, openDialog } from "../../ui/dialogs";
import { Copyable, None, Status, When } from "../../ui/display";
import { Fields, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { useImportedPair, useKeyLimits } from "./keyFields";
import { S3Tabs, TITLE, USAGE_COLUMNS, useQuota, useS3Users } from "./shared";

type User = Schemas["S3User"];
type Key = Schemas["S3Key"] & { user: User };

const KEYS_MAX = 64;

const seenUser = (user: User, ...more: (keyof User)[]) => seenAt(route`/s3/users/${user.name}`, user, "id", ...more);

const USER_COLUMNS: Columns<User> = [
  {
    title: "Name",
    kind: "wrap",
    cell: (user) => (
      <>
        {user.name}
        {limitsText(user) && <div className="muted">{limitsText(user)}</div>}
      </>
    ),
  },
  {
    title: "State",
    width: 100,
    cell: ({ disabled }) => <Status tone={disabled ? "idle" : "ok"}>{disabled ? "Disabled" : "Enabled"}</Status>,
  },
  { title: "Buckets", kind: "number", width: 80, cell: ({ buckets }) => count(buckets.length) },
  ...USAGE_COLUMNS,
  { title: "Actions", kind: "actions", width: 330, cell: (user) => <UserActions user={user} /> },
];

const KEY_COLUMNS: Columns<Key> = [
  { title: "Access key", cell: (key) => <code>{key.access_key}</code> },
  { title: "User", cell: ({ user }) => user.name },
  { title: "Rights", width: 130, cell: (key) => <Rights {...key} /> },
  { title: "Expires", width: 120, cell: ({ expires }) => (expires ? <When seconds={expires} /> : <None>Never</None>) },
  { title: "Created", width: 120, cell: ({ created }) => <When seconds={created} /> },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: (key) => (
      <Action needs="admin" danger label={`Revoke ${key.access_key}`} dialog={<RevokeKey {...key} />}>
        Revoke
      </Action>
    ),
  },
];

export function S3Users() {
  const users = useS3Users();
  const create = (
    <Action needs="admin" primary dialog={<CreateUser />}>
      Create S3 user
    </Action>
  );
  const empty = <Empty title="No S3 users">An S3 user has access keys and owns buckets.</Empty>;
  return (
    <Page title={TITLE} actions={create}>
      <S3Tabs />
      <Panel>
        <Loaded query={users}>
          {(rows) => (
            <Table label="S3 users" columns={USER_COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />
          )}
        </Loaded>
      </Panel>
      <Panel title="Access keys">
        <Loaded query={users}>
          {(rows) => (
            <Table
              label="Access keys"
              columns={KEY_COLUMNS}
              rows={rows.flatMap((user) => user.keys.map((key) => ({ ...key, user })))}
              rowKey={(key) => key.access_key}
              empty={<Empty title="No access keys" />}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

function Rights({ access_key, policy }: Key) {
  if (!policy) return <None>All of the user’s</None>;
  const title = `Policy of ${access_key}`;
  const dialog = (
    <Dialog title={title}>
      <Copyable text={JSON.stringify(JSON.parse(policy), null, 2)} />
    </Dialog>
  );
  return (
    <Action needs="viewer" label={`Limited by policy: ${access_key}`} dialog={dialog}>
      Limited
    </Action>
  );
}

function UserActions({ user }: { user: User }) {
  const { name, keys, buckets, disabled } = user;
  const toggle = disabled ? "Enable" : "Disable";
  return (
    <>
      <Action
        needs="admin"
        label={`Add key for ${name}`}
        blocked={keys.length >= KEYS_MAX && `A user has at most ${KEYS_MAX} keys. Revoke one first.`}
        dialog={<CreateKey user={user} />}
      >
        Add key
      </Action>
      <Action needs="admin" label={`Quota of ${name}`} dialog={<SetQuota user={user} />}>
        Quota
      </Action>
      <Action needs="admin" label={`Limits of ${name}`} dialog={<SetLimits user={user} />}>
        Limits
      </Action>
      <Action needs="admin" label={`${toggle} ${name}`} dialog={<ToggleUser user={user} />}>
        {toggle}
      </Action>
      <Action
        needs="admin"
        danger
        label={`Delete ${name}`}
        blocked={buckets.length > 0 && "The user owns buckets. Delete them or change their owner first."}
        dialog={<DeleteUser user={user} />}
      >
        Delete
      </Action>
    </>
  );
}

export function showCredentials(credentials: Schemas["S3Credentials"]): undefined {
  openDialog(
    <Dialog title={`Key pair of ${credentials.user}`}>
      <p>Copy the secret key now. It is not shown again.</p>
      <div role="group" aria-label="Access key">
        <p className="caption">Access key</p>
        <Copyable text={credentials.access_key} />
      </div>
      <div role="group" aria-label="Secret key">
        <p className="caption">Secret key</p>
        <Copyable text={credentials.secret_key} />
      </div>
    </Dialog>,
  );
  return undefined;
}

function CreateUser() {
  const [name, email, quota, pair] = [useField(""), useField(""), useQuota(), useImportedPair()];
  const project = useField("");
  const names = { name: name.value, email: email.value || undefined, project: project.value || undefined };
  const body = { ...names, ...quota.body, ...pair.body };
  return (
    <ActionDialog
      title="Create an S3 user"
      submit="Create"
      blocked={name.value === "" ? "Enter a name." : quota.problem || pair.problem}
      command={cairn("s3 user create", [name.value || "NAME"], {
        email: email.value,
        project: project.value,
        ...quota.options,
        ...pair.options,
      })}
      run={async () => showCredentials(await call(api.POST("/s3/users", { body })))}
    >
      <Fields>
        <TextField label="Name" placeholder="backup" {...name} />
        <TextField label="Email address" placeholder="Optional" {...email} />
        <TextField label="Project" placeholder="Optional" {...project} />
      </Fields>
      {quota.fields}
      {pair.fields}
    </ActionDialog>
  );
}

function CreateKey({ user: { name, buckets } }: { user: User }) {
  const [limits, pair] = [useKeyLimits(buckets), useImportedPair()];
  const body = { user: name, ...limits.body, ...pair.body };
  return (
    <ActionDialog
      title={`Add a key pair for ${name}`}
      submit="Add"
      blocked={limits.problem || pair.problem}
      command={cairn("s3 key create", [name], { ...limits.options, ...pair.options })}
      run={async () => showCredentials(await call(api.POST("/s3/keys", { body })))}
    >
      {limits.fields}
      {pair.fields}
    </ActionDialog>
  );
}

function RevokeKey({ access_key, user }: Key) {
  return (
    <ActionDialog
      title={`Revoke a key of ${user.name}`}
      submit="Revoke"
      loses={`Programs that use ${access_key}, and URLs that were signed with it, lose access at once.`}
      command={cairn("s3 key delete", [access_key])}
      seen={seenUser(user, "keys")}
      run={async (headers) => {
        await call(api.DELETE("/s3/keys/{access_key}", { params: { path: { access_key } }, headers }));
        return `Revoked key ${access_key}.`;
      }}
    />
  );
}

function SetQuota({ user: { name, quota: before } }: { user: User }) {
  const quota = useQuota(before);
  return (
    <ActionDialog
      title={`Quota of ${name}`}
      submit="Save"
      blocked={quota.blocked}
      command={cairn("s3 user set", [name], quota.options)}
      seen={seenAt(route`/s3/users/${name}`, { quota: before }, "quota")}
      run={async (headers) => {
        await call(api.PATCH("/s3/users/{name}", { params: { path: { name } }, body: quota.body, headers }));
        return `Changed the quota of ${name}.`;
      }}
    >
      {quota.fields}
      <p className="muted">The limits apply to the sum of the user’s buckets.</p>
    </ActionDialog>
  );
}

function limitsText({ limits }: User): string {
  const requests = limits?.requests && `${count(limits.requests)} requests/s`;
  return [requests, limits?.bandwidth && bandwidth(limits.bandwidth)].filter(Boolean).join(", ");
}

function SetLimits({ user: { name, limits } }: { user: User }) {
  const requests = useField(limits?.requests ? String(limits.requests) : "");
  const rate = useField(limits?.bandwidth ? exactSize(limits.bandwidth) : "");
  const requestLimit = requests.value.trim() === "" ? 0 : parseCount(requests.value);
  const bandwidthLimit = rate.value.trim() === "" ? 0 : parseRate(rate.value);
  const requestsError = requestLimit === undefined && "Enter a whole number.";
  const rateError = bandwidthLimit === undefined && "Enter bytes per second, such as 50M.";
  const body = {
    request_limit: requestLimit === (limits?.requests ?? 0) ? undefined : requestLimit,
    bandwidth_limit: bandwidthLimit === (limits?.bandwidth ?? 0) ? undefined : bandwidthLimit,
  };
  const isUnchanged = (body.request_limit ?? body.bandwidth_limit) === undefined;
  return (
    <ActionDialog
      title={`Limits of ${name}`}
      submit="Save"
      blocked={requestsError || rateError || (isUnchanged && "Nothing is changed yet.")}
      command={cairn("s3 user set", [name], {
        "request-limit": body.request_limit,
        "bandwidth-limit": body.bandwidth_limit && exactSize(body.bandwidth_limit),
      })}
      seen={seenAt(route`/s3/users/${name}`, { limits }, "limits")}
      run={async (headers) => {
        await call(api.PATCH("/s3/users/{name}", { params: { path: { name } }, body, headers }));
        return `Changed the limits of ${name}.`;
      }}
    >
      <Fields>
        <TextField label="Requests per second" placeholder="Unlimited" error={requestsError} {...requests} />
        <TextField label="Bytes per second" placeholder="Unlimited" error={rateError} {...rate} />
      </Fields>
      <p className="muted">The limits apply to all gateways together. The bandwidth is at least 1M.</p>
    </ActionDialog>
  );
}

function ToggleUser({ user }: { user: User }) {
  const { name, disabled } = user;
  const toggle = disabled ? "Enable" : "Disable";
  return (
    <ActionDialog
      title={`${toggle} ${name}`}
      submit={toggle}
      loses={!disabled && "The user’s keys are refused from now on. The buckets stay, and public objects stay public."}
      command={cairn(`s3 user ${toggle.toLowerCase()}`, [name])}
      seen={seenUser(user)}
      run={async (headers) => {
        const body = { disabled: !disabled };
        await call(api.PATCH("/s3/users/{name}", { params: { path: { name } }, body, headers }));
        return `${toggle}d ${name}.`;
      }}
    />
  );
}

function DeleteUser({ user }: { user: User }) {
  const { name } = user;
  return (
    <ActionDialog
      title={`Delete S3 user ${name}`}
      submit="Delete"
      loses="The user’s keys stop working. A new user of this name does not inherit its grants."
      command={cairn("s3 user delete", [name])}
      seen={seenUser(user, "keys")}
      run={async (headers) => {
        await call(api.DELETE("/s3/users/{name}", { params: { path: { name } }, headers }));
        return `Deleted S3 user ${name}.`;
      }}
    />
  );
}
