// The dialog that invites a host.

import { api, call } from "../../api/client";
import { cairn } from "../../lib/command";
import { ActionDialog, Dialog, openDialog } from "../../ui/dialogs";
import { Copyable } from "../../ui/display";

export function Invite() {
  const run = async () => {
    const { token } = await call(api.POST("/security/invitations", { body: {} }));
    openDialog(
      <Dialog title="Add a host">
        <p>Run this as root on the new host, with one --disk for each of its disks. It cannot be shown again.</p>
        <Copyable text={`cairn node join ${token} --disk DEV`} />
      </Dialog>,
    );
    return undefined;
  };
  return (
    <ActionDialog title="Invite a host" submit="Create a token" command={cairn("node invite", [])} run={run}>
      <p>The token admits one host within an hour. That host gets full access to the cluster.</p>
    </ActionDialog>
  );
}
