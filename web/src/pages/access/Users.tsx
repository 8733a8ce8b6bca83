// The users who log in with a password.

import { useContext } from "react";
import { type Schemas, api, call } from "../../api/client";
import { seenAt } from "../../api/seen";
import { type Role, SessionContext, logoutReason } from "../../api/session";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Badge, None, When } from "../../ui/display";
import { Fields, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { ALLOWS, AccessTabs, ProjectField, RoleField, TITLE, useUsers } from "./shared";

type User = Schemas["User"];

const PASSWORD_LENGTH_MIN = 8;
const PASSWORD_CHANGED = "Your password is changed. Log in with the new one.";

export function Users() {
  const self = useContext(SessionContext)?.user;
  const columns: Columns<User> = [
    {
      title: "Name",
      width: 200,
      cell: ({ name }) => (
        <>
          {name} {name === self && <Badge>You</Badge>}
        </>
      ),
    },
    { title: "Role", width: 90, cell: ({ role }) => role },
    { title: "Allows", cell: ({ role }) => <None>{ALLOWS[role]}</None> },
    { title: "Created", width: 110, kind: "number", cell: (user) => <When seconds={user.created_ns / 1e9} /> },
    {
      title: "Actions",
      kind: "actions",
      width: 130,
      cell: (user) => (
        <>
          <Action needs="admin" label={`Edit ${user.name}`} dialog={<EditUser user={user} />}>
            Edit
          </Action>
          <Action
            needs="admin"
            danger
            label={`Delete ${user.name}`}
            blocked={user.name === self && "You are logged in as this user."}
            dialog={<DeleteUser user={user} />}
          >
            Delete
          </Action>
        </>
      ),
    },
  ];
  const create = (
    <Action needs="admin" primary dialog={<CreateUser />}>
      Create user
    </Action>
  );
  const empty = (
    <Empty title="No users">Create a user for each person, so that the audit trail names who made a change.</Empty>
  );
  return (
    <Page title={TITLE} actions={create}>
      <AccessTabs />
      <Panel>
        <Loaded query={useUsers()}>
          {(rows) => <Table label="Users" columns={columns} rows={rows} rowKey={({ name }) => name} empty={empty} />}
        </Loaded>
      </Panel>
    </Page>
  );
}

/** A new password, typed twice. */
export function useNewPassword(label: string) {
  const [first, second] = [useField(""), useField("")];
  const isShort = [...first.value].length < PASSWORD_LENGTH_MIN;
  const secret = { type: "password", autoComplete: "new-password" } as const;
  return {
    value: first.value,
    problem: isShort
      ? `Enter a password of ${PASSWORD_LENGTH_MIN} characters or more.`
      : first.value !== second.value && "The passwords differ.",
    fields: (
      <Fields>
        <TextField label={label} {...secret} {...first} />
        <TextField label="Once more" {...secret} {...second} />
      </Fields>
    ),
  };
}

function CreateUser() {
  const name = useField("");
  const role = useField<Role>("viewer");
  const project = useField("");
  const password = useNewPassword("Password");
  const body = { name: name.value, role: role.value, project: project.value || undefined, password: password.value };
  return (
    <ActionDialog
      title="Create a user"
      submit="Create"
      blocked={name.value === "" ? "Enter a name." : password.problem}
      command={cairn("user create", [name.value || "NAME"], { role: role.value, project: project.value })}
      run={async () => {
        await call(api.POST("/users", { body }));
        return `Created user ${name.value}.`;
      }}
    >
      <TextField label="Name" {...name} />
      <RoleField {...role} />
      <ProjectField {...project} />
      {password.fields}
    </ActionDialog>
  );
}

function EditUser({ user: { name, role: before } }: { user: User }) {
  const role = useField<Role>(before);
  const password = useNewPassword("New password");
  const body = { role: role.value === before ? undefined : role.value, password: password.value || undefined };
  const isSelf = useContext(SessionContext)?.user === name;
  const hasOtherAdmin = useUsers().data?.some((other) => other.role === "admin" && other.name !== name);
  const isLastAdmin = isSelf && before === "admin" && !hasOtherAdmin;
  return (
    <ActionDialog
      title={`Edit user ${name}`}
      submit="Save"
      blocked={
        (body.role && isLastAdmin && "You are the only admin. Make another user an admin first.") ||
        (body.password ? password.problem : !body.role && "Nothing is changed yet.")
      }
      command={cairn("user set", [name], { role: body.role, password: Boolean(body.password) })}
      seen={seenAt("/users", { name, role: before }, "name", "role")}
      run={async (headers) => {
        await call(api.PATCH("/users/{name}", { params: { path: { name } }, body, headers }));
        if (isSelf && body.password) logoutReason.set(PASSWORD_CHANGED);
        return `Changed user ${name}.`;
      }}
    >
      <RoleField {...role} />
      {password.fields}
      <p className="muted">Leave the password empty to keep it. A new one ends the user’s sessions.</p>
    </ActionDialog>
  );
}

export function ChangeOwnPassword({ user }: { user: string }) {
  const old = useField("");
  const password = useNewPassword("New password");
  return (
    <ActionDialog
      title="Change your password"
      submit="Change"
      blocked={old.value === "" ? "Enter your current password." : password.problem}
      command={cairn("user set", [user], { password: true })}
      run={async () => {
        await call(api.PUT("/session/password", { body: { old_password: old.value, new_password: password.value } }));
        logoutReason.set(PASSWORD_CHANGED);
        return "Changed your password.";
      }}
    >
      <TextField label="Current password" type="password" autoComplete="current-password" {...old} />
      {password.fields}
    </ActionDialog>
  );
}

function DeleteUser({ user }: { user: User }) {
  const { name } = user;
  return (
    <ActionDialog
      title={`Delete user ${name}`}
      submit="Delete"
      loses="The user’s sessions end, and the user’s tokens stop working. Programs that use them will fail."
      command={cairn("user delete", [name])}
      seen={seenAt("/users", user, "name", "role", "created_ns")}
      run={async (headers) => {
        await call(api.DELETE("/users/{name}", { params: { path: { name } }, headers }));
        return `Deleted user ${name}.`;
      }}
    />
  );
}
