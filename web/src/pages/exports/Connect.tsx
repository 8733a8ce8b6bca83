// The dialogs that tell an initiator how to connect to an export.

import type { ReactNode } from "react";
import { quote } from "../../lib/command";
import { Dialog } from "../../ui/dialogs";
import { Copyable, Notice } from "../../ui/display";
import { Loaded } from "../../ui/layout";
import { NO_ADDRESS, type Portal, isLoopback, iscsiCommands, nvmeCommands, portalOf, usable } from "./initiator";
import type { Target } from "./iscsiDialogs";
import { useGateways } from "./Nvme";
import type { Subsystem } from "./nvmeDialogs";

/** `secret` is that of an account that has just been created. */
export function ConnectIscsi({ target, secret }: { target: Target; secret?: string }) {
  const { name, iqn, users, addresses, loopback_only: loopbackOnly } = target;
  const all = addresses.filter(({ up }) => up).map(({ address, host }) => portalOf(address, host));
  const portals = usable(all, loopbackOnly);
  const chap = users ? { user: users[0] ?? "USER", secret: secret ?? "SECRET" } : undefined;
  return (
    <Dialog title={`Connect to ${name}`}>
      <Commands
        service="iscsi"
        commands={iscsiCommands(iqn, portals, chap)}
        isStopped={target.status === "stopped"}
        {...{ portals, loopbackOnly }}
      >
        Run these commands as root on the initiator. They need open-iscsi. The volume is LUN {target.luns[0]?.lun}.
      </Commands>
      {chap && (
        <Notice tone={secret ? "warn" : undefined}>
          {secret ? "The CHAP secret is shown only now." : `Replace SECRET with the secret of ${chap.user}.`}
        </Notice>
      )}
    </Dialog>
  );
}

export function ConnectNvme({ subsystem }: { subsystem: Subsystem }) {
  const loopbackOnly = !subsystem.allow_any_host && subsystem.hosts.length === 0;
  return (
    <Dialog title={`Connect to ${subsystem.name}`}>
      <Loaded query={useGateways()}>
        {(gateways) => {
          const all = gateways.flatMap(({ up, addresses, host }) =>
            up ? addresses.map((it) => portalOf(it, host)) : [],
          );
          const portals = usable(all, loopbackOnly);
          return (
            <Commands
              service="nvme"
              commands={nvmeCommands(subsystem.nqn, portals)}
              isStopped={!subsystem.running}
              {...{ portals, loopbackOnly }}
            >
              Run these commands as root on the host. They need nvme-cli. The volume is namespace{" "}
              {subsystem.namespaces[0]?.id}.
            </Commands>
          );
        }}
      </Loaded>
    </Dialog>
  );
}

interface CommandsProps {
  service: "iscsi" | "nvme";
  commands: string[][];
  portals: Portal[];
  loopbackOnly: boolean;
  isStopped: boolean;
  children: ReactNode;
}

function Commands({ service, commands, portals, loopbackOnly, isStopped, children }: CommandsProps) {
  return (
    <>
      <p>{children}</p>
      <div role="group" aria-label="Commands for the initiator">
        <Copyable text={commands.map((words) => words.map(quote).join(" ")).join("\n")} />
      </div>
      {isStopped && <Notice tone="warn">The export is stopped. Start it first.</Notice>}
      {portals.length === 0 ? (
        <Notice tone="warn">
          No gateway is running. Start one with <code>cairn service create {service} --hosts HOST</code>, and put its
          address in place of {NO_ADDRESS}.
        </Notice>
      ) : loopbackOnly ? (
        <Notice>The export has no access rule, so only the host of a gateway can connect.</Notice>
      ) : portals.every(isLoopback) ? (
        <Notice>The gateways listen only on loopback, so only their own host can connect.</Notice>
      ) : (
        service === "iscsi" && portals.length > 1 && <Notice>There are several paths. Set up multipath first.</Notice>
      )}
    </>
  );
}
