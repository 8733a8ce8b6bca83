// The dialogs that tell an initiator how to connect to an export.

import type { UseQueryResult } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { type Schemas, api, call, useLive } from "../../api/client";
import { Dialog } from "../../ui/dialogs";
import { Copyable, Notice } from "../../ui/display";
import { Loaded } from "../../ui/layout";
import type { Target } from "./iscsiDialogs";
import type { Subsystem } from "./nvmeDialogs";

/** Secrets leave the page's memory with their dialog. */
const UNCACHED = { gcTime: 0 };

export function ConnectIscsi({ target: { name, luns } }: { target: Target }) {
  const read = () => call(api.GET("/iscsi/targets/{name}/initiator", { params: { path: { name } } }));
  return (
    <Commands name={name} query={useLive(["iscsi", "initiator", name], ["exports"], read, UNCACHED)}>
      Run these commands as root on the initiator. They need open-iscsi.
      {luns.length === 1 && ` The volume is LUN ${luns[0]?.lun}.`}
    </Commands>
  );
}

export function ConnectNvme({ subsystem: { name, namespaces } }: { subsystem: Subsystem }) {
  const read = () => call(api.GET("/nvme/subsystems/{name}/initiator", { params: { path: { name } } }));
  return (
    <Commands name={name} query={useLive(["nvme", "initiator", name], ["exports"], read, UNCACHED)}>
      Run these commands as root on the host. They need nvme-cli.
      {namespaces.length === 1 && ` The volume is namespace ${namespaces[0]?.id}.`}
    </Commands>
  );
}

interface CommandsProps {
  name: string;
  query: UseQueryResult<Schemas["InitiatorInstructions"]>;
  children: ReactNode;
}

function Commands({ name, query, children }: CommandsProps) {
  return (
    <Dialog title={`Connect to ${name}`}>
      <p>{children}</p>
      <Loaded query={query}>
        {({ logins, notes }) => (
          <>
            {logins.map((login) => (
              <div key={login.name} role="group" aria-label="Commands for the initiator">
                {logins.length > 1 && <p>For {login.name}:</p>}
                <Copyable text={login.commands.join("\n")} />
              </div>
            ))}
            {logins.some(({ commands }) => commands.some((line) => / SECRET\b/.test(line))) && (
              <Notice>Put the secret in place of SECRET. Only operators see generated ones.</Notice>
            )}
            {notes.map((note) => (
              <Notice key={note}>{note}</Notice>
            ))}
          </>
        )}
      </Loaded>
    </Dialog>
  );
}
