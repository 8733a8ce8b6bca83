// This cluster's multi-system manager and its witness.

import { useQuery } from "@tanstack/react-query";
import { api, call, live } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Facts, Status } from "../../ui/display";
import { TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { Fleet, WitnessLog } from "./fleet";
import { POLLED, ProtectionTabs, withNotes } from "./shared";

export function Manager() {
  const status = useQuery(live(["msm"], [], () => call(api.GET("/msm")), POLLED));
  const isRegistered = Boolean(status.data?.address);
  const isEnabled = status.data?.witness_enabled ?? false;
  const readLog = () => call(api.GET("/witness/log", { params: { query: { limit: 200 } } }));
  const log = useQuery(live(["witness-log"], [], readLog, { ...POLLED, enabled: isRegistered }));
  const actions = isRegistered ? (
    <>
      <Action needs="admin" dialog={<Witness enabled={!isEnabled} />}>
        {isEnabled ? "Disable the witness" : "Enable the witness"}
      </Action>
      <Action needs="admin" danger dialog={<Unregister address={status.data?.address} />}>
        Unregister
      </Action>
    </>
  ) : (
    <Action needs="admin" primary dialog={<Register />}>
      Register
    </Action>
  );
  return (
    <Page title="Data protection" actions={status.data && actions}>
      <ProtectionTabs />
      <Panel title="Registration">
        <Loaded query={status}>
          {({ address, group, error }) =>
            address ? (
              <div className="body">
                <Facts>
                  {{
                    Manager: address,
                    Group: group,
                    Connection: error ?? <Status tone="ok">Connected</Status>,
                    Witness: isEnabled ? "Enabled" : "Disabled",
                  }}
                </Facts>
              </div>
            ) : (
              <Empty title="No manager">A manager shows all clusters, and is the witness for automatic failover.</Empty>
            )
          }
        </Loaded>
      </Panel>
      {status.data?.overview && <Fleet overview={status.data.overview} />}
      {isRegistered && (
        <Panel title="Log of the witness">
          <Loaded query={log}>{({ items }) => <WitnessLog events={items} />}</Loaded>
        </Panel>
      )}
    </Page>
  );
}

function Register() {
  const address = useField("");
  const token = useField("");
  return (
    <ActionDialog
      title="Register with a manager"
      submit="Register"
      blocked={(!address.value || !token.value) && "Enter the address and the token."}
      command={cairn("msm register", [address.value], { token: "-" })}
      run={async () => {
        const { group } = await call(api.PUT("/msm", { body: { address: address.value, token: token.value } }));
        return `Registered in the group ${group}.`;
      }}
    >
      <p>The users of the manager can then manage this cluster under their roles.</p>
      <TextField label="Address" placeholder="msm.example.com" {...address} />
      <TextField label="Token" type="password" hint="From the file join-token of the manager." {...token} />
    </ActionDialog>
  );
}

function Unregister({ address }: { address?: string | null }) {
  return (
    <ActionDialog
      title="Leave the manager"
      submit="Unregister"
      loses="Mirrors no longer fail over by themselves, and the users of the manager lose this cluster."
      command={cairn("msm unregister")}
      seen={seenAt("/msm", { address }, "address")}
      run={async (headers) => withNotes("Unregistered.", await call(api.DELETE("/msm", { headers })))}
    />
  );
}

function Witness({ enabled }: { enabled: boolean }) {
  const verb = enabled ? "Enable" : "Disable";
  return (
    <ActionDialog
      title={`${verb} the witness`}
      submit={verb}
      command={cairn(`witness ${verb.toLowerCase()}`)}
      run={async () => {
        await call(api.PUT("/witness", { body: { enabled } }));
        return `${verb}d the witness.`;
      }}
    >
      <p>A mirror fails over by itself when both of its clusters have enabled the same witness.</p>
    </ActionDialog>
  );
}
