// Whether the cluster is hardened, and the unsafe settings that are accepted.

import { api, call, useLive } from "../../api/client";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Facts, Status } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Loaded, Panel } from "../../ui/layout";

export function Hardening() {
  const query = useLive(["security", "hardening"], ["events"], () => call(api.GET("/security/hardening")));
  const actions = (
    <>
      <Action needs="admin" dialog={<Harden />}>
        Harden
      </Action>
      <Action needs="admin" dialog={<Accept />}>
        Accept a setting
      </Action>
    </>
  );
  return (
    <Loaded query={query}>
      {({ hardened, accepted }) => (
        <Panel title="Unsafe settings" aside={actions}>
          <div className="body">
            <Facts>
              {{
                Hardened: hardened ? <Status tone="ok">Yes</Status> : <Status tone="warn">No</Status>,
                Accepted: accepted.join(", ") || "None",
              }}
            </Facts>
          </div>
        </Panel>
      )}
    </Loaded>
  );
}

function Harden() {
  return (
    <ActionDialog
      title="Harden the cluster"
      submit="Harden"
      command={cairn("node harden", [])}
      run={async () => {
        await call(api.PUT("/security/hardening"));
        return "Hardened the cluster.";
      }}
    >
      <p>This switches on TLS and the trash, wraps the secrets, and refuses new unsafe exports.</p>
      <p>It also disables the cluster password. Programs that have no host key are disconnected.</p>
    </ActionDialog>
  );
}

function Accept() {
  const name = useField("");
  const undo = useField(false);
  const setting = name.value.trim();
  return (
    <ActionDialog
      title="Accept an unsafe setting"
      submit="Save"
      command={cairn("node accept-unsafe", [setting], { undo: undo.value })}
      run={async () => {
        const params = { path: { setting } };
        await call(api.PUT("/security/hardening/{setting}", { params, body: { accepted: !undo.value } }));
        return undo.value ? `No longer accepts ${setting}.` : `Accepted ${setting}.`;
      }}
    >
      <TextField label="Setting" hint="As the alert or the refusal names it, such as nvme" {...name} />
      <Checkbox label="No longer accept it" {...undo} />
    </ActionDialog>
  );
}
