// The tokens with which programs call the API.

import { useContext } from "react";
import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { seenAt } from "../../api/seen";
import { type Role, SessionContext } from "../../api/session";
import { cairn } from "../../lib/command";
import { parseList } from "../../lib/format";
import { Action, ActionDialog, Dialog, openDialog } from "../../ui/dialogs";
import { Copyable, None, When } from "../../ui/display";
import { Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { AccessTabs, ProjectField, RoleField, TITLE, useUsers } from "./shared";

type Token = Schemas["Token"];

const LIFETIME_DAYS = ["1", "7", "30", "90", "365"];

const COLUMNS: Columns<Token> = [
  {
    title: "Name",
    kind: "wrap",
    cell: ({ name, id }) => (
      <>
        {name}
        <p className="muted">
          <code>{id}</code>
        </p>
      </>
    ),
  },
  { title: "User", width: 120, cell: ({ user }) => user ?? <None /> },
  { title: "Role", width: 90, cell: ({ role }) => role },
  { title: "Volumes", cell: ({ tag }) => (tag ? <span className="badge">{tag}</span> : <None>All</None>) },
  {
    title: "May use",
    kind: "wrap",
    cell: ({ tag, keys = [], templates = [] }) =>
      [...keys.map((name) => `key ${name}`), ...templates.map((name) => `template ${name}`)].join(", ") || (
        <None>{tag ? "No key or template" : "All"}</None>
      ),
  },
  {
    title: "Created",
    kind: "wrap",
    width: 130,
    cell: (token) => (
      <>
        <When seconds={token.created_ns / 1e9} />
        {token.created_by && <div>by {token.created_by}</div>}
        {token.source && <div>ends with {token.source}</div>}
      </>
    ),
  },
  {
    title: "Expires",
    width: 110,
    cell: ({ expires_ns: ns }) => (ns ? <When seconds={ns / 1e9} /> : <None>Never</None>),
  },
  {
    title: "Actions",
    kind: "actions",
    width: 90,
    cell: (token) => (
      <Action needs="admin" danger label={`Delete ${token.name}`} dialog={<DeleteToken token={token} />}>
        Delete
      </Action>
    ),
  },
];

export function Tokens() {
  const tokens = useLive(["tokens"], ["users"], () => everything((page) => api.GET("/tokens", page)));
  const create = (
    <Action needs="admin" primary dialog={<CreateToken />}>
      Create token
    </Action>
  );
  const empty = <Empty title="No tokens">A token lets a program call the API.</Empty>;
  return (
    <Page title={TITLE} actions={create}>
      <AccessTabs />
      <Panel>
        <Loaded query={tokens}>
          {(rows) => <Table label="Tokens" columns={COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />}
        </Loaded>
      </Panel>
    </Page>
  );
}

function CreateToken() {
  const [name, tag, days, owner] = [useField(""), useField(""), useField(""), useField("")];
  const role = useField<Role>("viewer");
  const [keysText, templatesText] = [useField(""), useField("")];
  const project = useField("");
  const ownTag = project.value ? "" : tag.value.trim();
  const scope = project.value ? `cairn.project=${project.value}` : ownTag;
  const tagError =
    (ownTag.startsWith("cairn.project=") && "Choose the project from the list instead.") ||
    (ownTag !== "" && !ownTag.includes("=") && "Enter the tag as KEY=VALUE, or choose a project.");
  const [keys, templates] = [keysText, templatesText].map((text) => (scope ? parseList(text.value) : []));
  const fallbackUse = project.value ? "Those of the project" : "None";
  const users = useUsers().data?.map((user) => user.name) ?? [];
  // By default a token belongs to the user who creates it, if that is a user.
  const self = useContext(SessionContext)?.user;
  const fallback = users.find((user) => user === self);
  const user = owner.value || fallback;
  const lifetimes = LIFETIME_DAYS.map((count) => [count, `After ${count} day${count === "1" ? "" : "s"}`] as const);
  const run = async () => {
    const expires_in_seconds = days.value ? Number(days.value) * 86_400 : undefined;
    const body = {
      name: name.value,
      role: role.value,
      user,
      tag: scope || undefined,
      keys,
      templates,
      expires_in_seconds,
    };
    const { token } = await call(api.POST("/tokens", { body }));
    openDialog(
      <Dialog title={`Token ${name.value}`}>
        <p>Copy the token now. The cluster does not store it, so it cannot be shown again.</p>
        <Copyable text={token} />
      </Dialog>,
    );
    return undefined;
  };
  return (
    <ActionDialog
      title="Create a token"
      submit="Create"
      blocked={
        name.value === ""
          ? "Enter a name."
          : tagError ||
            (role.value === "admin" && scope !== "" && "An admin token cannot be limited to a project or a tag.")
      }
      command={cairn("token create", [name.value || "NAME"], {
        role: role.value,
        user,
        project: project.value,
        tag: ownTag,
        key: keys,
        template: templates,
        "expires-in": days.value && `${days.value}d`,
      })}
      run={run}
    >
      <Fields>
        <TextField label="Name" placeholder="backup" {...name} />
        <SelectField
          label="Belongs to"
          options={[["", fallback ?? "No user"], ...users.filter((other) => other !== fallback)]}
          {...owner}
        />
      </Fields>
      <RoleField {...role} />
      <ProjectField {...project} />
      <Fields>
        {!project.value && (
          <TextField label="Only volumes with the tag" placeholder="KEY=VALUE" error={tagError} {...tag} />
        )}
        <SelectField label="Expires" options={[["", "Never"], ...lifetimes]} {...days} />
      </Fields>
      {scope !== "" && (
        <Fields>
          <TextField label="Encryption keys that it may use" placeholder={fallbackUse} {...keysText} />
          <TextField label="Templates that it may use" placeholder={fallbackUse} {...templatesText} />
        </Fields>
      )}
    </ActionDialog>
  );
}

function DeleteToken({ token: { id, name } }: { token: Token }) {
  const isOwn = useContext(SessionContext)?.token === name;
  return (
    <ActionDialog
      title={`Delete token ${name}`}
      submit="Delete"
      loses={`Programs that use this token lose access at once.${isOwn ? " You logged in with a token of this name, so you may be logged out." : ""}`}
      command={cairn("token delete", [id])}
      seen={seenAt("/tokens", { id, name }, "id", "name")}
      run={async (headers) => {
        await call(api.DELETE("/tokens/{id}", { params: { path: { id } }, headers }));
        return `Deleted token ${name}.`;
      }}
    />
  );
}
