// The dialog that invites a host.

import { api, call } from "../../api/client";
import { cairn } from "../../lib/command";
import { ActionDialog, Dialog, openDialog } from "../../ui/dialogs";
import { Copyable } from "../../ui/display";
import { SelectField, useField } from "../../ui/fields";
import { useProjects } from "./Projects";
import { RIGHTS } from "./Rights";

export function Invite() {
  const clients = (useProjects().data ?? []).map(({ name }): [string, string] => [name, `Client of ${name}`]);
  const project = useField("");
  const right = useField("manage");
  const isClient = project.value !== "";
  const run = async () => {
    const body = isClient ? { grants: { [project.value]: right.value } } : {};
    const { token } = await call(api.POST("/security/invitations", { body }));
    openDialog(
      <Dialog title="Add a host">
        <p>
          Run this as root on the new host{!isClient && ", with one --disk for each of its disks"}. It cannot be shown
          again.
        </p>
        <Copyable text={cairn("node join", [token], { disk: !isClient && "DEV" })} />
      </Dialog>,
    );
    return undefined;
  };
  const command = cairn("node invite", [], isClient ? { role: "client", [right.value]: project.value } : {});
  return (
    <ActionDialog title="Invite a host" submit="Create a token" command={command} run={run}>
      {clients.length > 0 && <SelectField label="Access" options={[["", "Full"], ...clients]} {...project} />}
      {isClient && <SelectField label="Right" options={RIGHTS} {...right} />}
      <p>
        The token admits one host within an hour.{" "}
        {isClient ? "TLS cannot be switched off afterwards." : "That host gets full access to the cluster."}
      </p>
    </ActionDialog>
  );
}
