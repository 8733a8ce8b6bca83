// The CHAP accounts of iSCSI.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None } from "../../ui/display";
import { Fields, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";

type Account = Schemas["IscsiAccount"];

const SECRET = { type: "password", autoComplete: "new-password" } as const;
const SECRET_SIZE = "12 to 255 bytes; at most 16 for Windows";

const COLUMNS: Columns<Account> = [
  { title: "User", width: 180, cell: ({ user }) => user },
  { title: "Mutual user", width: 180, cell: (row) => row.mutual_user ?? <None /> },
  { title: "Targets", cell: ({ targets }) => targets.join(", ") || <None /> },
  {
    title: "Actions",
    kind: "actions",
    width: 200,
    cell: ({ user, targets, mutual_user }) => (
      <>
        <Action needs="operator" label={`Change secret of ${user}`} dialog={<ChangeSecret user={user} />}>
          Change secret
        </Action>
        <Action
          needs="operator"
          danger
          label={`Delete ${user}`}
          blocked={targets.length > 0 && "Remove the account from its targets first."}
          dialog={<DeleteAccount account={{ user, targets, mutual_user }} />}
        >
          Delete
        </Action>
      </>
    ),
  },
];

export function Accounts() {
  const accounts = useLive(["iscsi", "accounts"], ["exports"], () =>
    everything((page) => api.GET("/iscsi/accounts", page)),
  );
  const create = (
    <Action needs="operator" dialog={<CreateAccount />}>
      Create account
    </Action>
  );
  const empty = (
    <Empty title="No accounts">An initiator logs in with an account to the targets that require CHAP.</Empty>
  );
  return (
    <Panel title="CHAP accounts" aside={create}>
      <Loaded query={accounts}>
        {(rows) => (
          <Table label="CHAP accounts" columns={COLUMNS} rows={rows} rowKey={({ user }) => user} empty={empty} />
        )}
      </Loaded>
    </Panel>
  );
}

function CreateAccount() {
  const [user, secret, mutualUser, mutualSecret] = [useField(""), useField(""), useField(""), useField("")];
  const mutual =
    mutualUser.value || mutualSecret.value ? { user: mutualUser.value, secret: mutualSecret.value } : undefined;
  return (
    <ActionDialog
      title="Create a CHAP account"
      submit="Create"
      blocked={
        !user.value || !secret.value
          ? "Enter a user and a secret."
          : mutual && (!mutual.user || !mutual.secret) && "Mutual CHAP needs a user and a secret."
      }
      command={cairn("iscsi account create", [], { user: user.value || "USER", "mutual-user": mutual?.user })}
      run={async () => {
        await call(api.POST("/iscsi/accounts", { body: { user: user.value, secret: secret.value, mutual } }));
        return `Created account ${user.value}.`;
      }}
    >
      <Fields>
        <TextField label="User" {...user} />
        <TextField label="Secret" hint={SECRET_SIZE} {...SECRET} {...secret} />
      </Fields>
      <Fields>
        <TextField label="Mutual user" placeholder="None" hint="With which the target proves itself" {...mutualUser} />
        <TextField label="Mutual secret" {...SECRET} {...mutualSecret} />
      </Fields>
    </ActionDialog>
  );
}

function ChangeSecret({ user }: { user: string }) {
  const secret = useField("");
  return (
    <ActionDialog
      title={`Change the secret of ${user}`}
      submit="Change"
      blocked={secret.value === "" && "Enter a secret."}
      command={cairn("iscsi account set", [], { user })}
      run={async () => {
        await call(api.PATCH("/iscsi/accounts/{user}", { params: { path: { user } }, body: { secret: secret.value } }));
        return `Changed the secret of ${user}.`;
      }}
    >
      <p>Sessions go on, but an initiator needs the new secret when it connects again.</p>
      <TextField label="New secret" hint={SECRET_SIZE} {...SECRET} {...secret} />
    </ActionDialog>
  );
}

function DeleteAccount({ account }: { account: Account }) {
  const { user } = account;
  return (
    <ActionDialog
      title={`Delete account ${user}`}
      submit="Delete"
      loses="Its secrets are erased. No target accepts this account."
      command={cairn("iscsi account delete", [], { user })}
      seen={seenAt("/iscsi/accounts", account, "user", "mutual_user", "targets")}
      run={async (headers) => {
        await call(api.DELETE("/iscsi/accounts/{user}", { params: { path: { user } }, headers }));
        return `Deleted account ${user}.`;
      }}
    />
  );
}
