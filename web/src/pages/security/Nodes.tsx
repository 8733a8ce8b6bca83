// The hosts that have joined, TLS between them, and the cluster password.

import { type Schemas, api, call, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { capitalize, count, dateTime } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Facts, Status, When } from "../../ui/display";
import { Checkbox, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { useNewPassword } from "../access/Users";
import { EditRights, describeAccess } from "./Rights";

type Node = Schemas["ClusterNode"];
type Invitation = Schemas["OpenInvitation"];
type State = Schemas["LinkSecurity"];

const PASSWORD_STATES: Record<string, string> = {
  initial: "As set when the cluster was created",
  changed: "Changed",
  disabled: "Disabled",
};

const shortKey = ({ key }: Node | Invitation) => key.slice(0, 16);

const COLUMNS: Columns<Node> = [
  { title: "Host", cell: ({ name }) => name },
  { title: "Key", width: 170, cell: (node) => <code>{shortKey(node)}</code> },
  { title: "Access", cell: describeAccess },
  {
    title: "State",
    width: 120,
    cell: ({ expelled_ns, removed }) =>
      expelled_ns ? (
        <Status tone="bad">Expelled</Status>
      ) : (
        <Status tone={removed ? "idle" : "ok"}>{removed ? "Removed" : "Joined"}</Status>
      ),
  },
  { title: "Since", width: 120, cell: (node) => <When seconds={(node.expelled_ns ?? node.joined_ns) / 1e9} /> },
  {
    title: "Actions",
    kind: "actions",
    width: 150,
    cell: (node) =>
      !node.expelled_ns &&
      !node.local && (
        <>
          {node.role === "client" && (
            <Action needs="admin" label={`Rights of ${node.name}`} dialog={<EditRights node={node} />}>
              Rights
            </Action>
          )}
          <Action needs="admin" danger label={`Expel ${node.name}`} dialog={<Expel node={node} />}>
            Expel
          </Action>
        </>
      ),
  },
];

const INVITATION_COLUMNS: Columns<Invitation> = [
  { title: "Invitation", cell: (invitation) => <code>{shortKey(invitation)}</code> },
  { title: "Role", cell: ({ role }) => capitalize(role) },
  { title: "Expires", width: 180, cell: ({ expires_ns }) => dateTime(expires_ns / 1e9) },
  {
    title: "Actions",
    kind: "actions",
    width: 150,
    cell: (invitation) => (
      <Action
        needs="admin"
        label={`Cancel invitation ${shortKey(invitation)}`}
        dialog={<Uninvite invitation={invitation} />}
      >
        Cancel
      </Action>
    ),
  },
];

export function Nodes() {
  const query = useLive(["security"], ["events"], () => call(api.GET("/security")), {
    refetchInterval: GAUGE_PERIOD_MS,
  });
  return (
    <Loaded query={query}>
      {(state) => (
        <Panel title="Connections between hosts" aside={<Actions state={state} />}>
          <div className="body">
            <Facts>
              {{
                TLS: state.tls ? <Status tone="ok">On</Status> : <Status tone="warn">Off</Status>,
                "Cluster password": PASSWORD_STATES[state.password],
                "Open invitations": count(state.invitations),
              }}
            </Facts>
          </div>
          <Table
            label="Hosts that have joined"
            columns={COLUMNS}
            rows={state.nodes}
            rowKey={({ key }) => key}
            empty={<Empty title="No host has registered its key" />}
          />
          {state.invitations > 0 && (
            <Table
              label="Open invitations"
              columns={INVITATION_COLUMNS}
              rows={state.open_invitations ?? []}
              rowKey={({ key }) => key}
              empty={null}
            />
          )}
        </Panel>
      )}
    </Loaded>
  );
}

function Actions({ state: { tls, password } }: { state: State }) {
  return (
    <>
      {password === "initial" && (
        <Action needs="admin" dialog={<SwitchTls enabled={!tls} />}>
          Switch TLS {tls ? "off" : "on"}
        </Action>
      )}
      {tls && (
        <Action needs="admin" dialog={<ChangePassword isDisabled={password === "disabled"} />}>
          Change the password
        </Action>
      )}
      {tls && password !== "disabled" && (
        <Action needs="admin" dialog={<DisablePassword />}>
          Disable the password
        </Action>
      )}
    </>
  );
}

function SwitchTls({ enabled }: { enabled: boolean }) {
  const word = enabled ? "on" : "off";
  return (
    <ActionDialog
      title={`Switch TLS ${word}`}
      submit={`Switch ${word}`}
      loses={!enabled && "New connections between hosts carry data unencrypted."}
      command={cairn("node tls", [word])}
      seen={seenAt("/security", { tls: !enabled }, "tls")}
      run={async (headers) => {
        await call(api.PUT("/security/tls", { body: { enabled }, headers }));
        return `TLS is ${word}.`;
      }}
    >
      <p>The cluster keeps serving.</p>
    </ActionDialog>
  );
}

function ChangePassword({ isDisabled }: { isDisabled: boolean }) {
  const admit = useField(false);
  const password = useNewPassword("New cluster password");
  return (
    <ActionDialog
      title="Change the cluster password"
      submit="Change"
      blocked={password.problem}
      command={cairn("node password", [], { "admit-hosts": admit.value })}
      run={async () => {
        await call(api.PUT("/security/password", { body: { password: password.value, admit_hosts: admit.value } }));
        return "Changed the cluster password.";
      }}
    >
      <p>Hosts that have joined are not affected. TLS cannot be switched off afterwards.</p>
      {password.fields}
      {isDisabled && <Checkbox label="Let hosts join with it" {...admit} />}
    </ActionDialog>
  );
}

function DisablePassword() {
  return (
    <ActionDialog
      title="Disable the cluster password"
      submit="Disable"
      command={cairn("node password", [], { disable: true })}
      run={async () => {
        await call(api.DELETE("/security/password"));
        return "Disabled the cluster password.";
      }}
    >
      <p>New hosts then need an invitation. Keep the password, because a recovery of the metadata may need it.</p>
    </ActionDialog>
  );
}

function Uninvite({ invitation }: { invitation: Invitation }) {
  return (
    <ActionDialog
      title={`Cancel invitation ${shortKey(invitation)}`}
      submit="Cancel the invitation"
      command={cairn("node uninvite", [shortKey(invitation)])}
      run={async () => {
        await call(api.DELETE("/security/invitations/{key}", { params: { path: { key: invitation.key } } }));
        return "Cancelled the invitation.";
      }}
    >
      <p>Its token then admits no host.</p>
    </ActionDialog>
  );
}

function Expel({ node }: { node: Node }) {
  const force = useField(false);
  const isClient = node.role === "client";
  return (
    <ActionDialog
      title={`Expel ${node.name}`}
      submit="Expel"
      loses={
        isClient
          ? "All I/O of this host ends."
          : "All I/O and the tokens of this host end. The password is disabled, and open invitations are cancelled."
      }
      confirmWord={node.name}
      command={cairn("node expel", [shortKey(node)], { force: force.value })}
      seen={seenAt("/security#nodes", node, "key", "name", "expelled_ns")}
      run={async (headers) => {
        const params = { path: { node: node.key } };
        await call(api.POST("/security/nodes/{node}/expel", { params, body: { force: force.value }, headers }));
        return `Expelled ${node.name}.`;
      }}
    >
      {!isClient && <Checkbox label="Expel it even if it runs servers" {...force} />}
    </ActionDialog>
  );
}
