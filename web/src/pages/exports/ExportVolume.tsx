// The dialog that gives a volume an iSCSI target or an NVMe subsystem of its own, and starts that.

import { ApiError, api, call, messageOf, useLive } from "../../api/client";
import { cairn } from "../../lib/command";
import { parseList } from "../../lib/format";
import { Segments } from "../../ui/Button";
import { ActionDialog, openDialog } from "../../ui/dialogs";
import { Notice } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { type Volume, at } from "../volumes/dialogs";
import { ConnectIscsi, ConnectNvme } from "./Connect";
import { POLLED, Unserved } from "./shared";
import { type Step, runSteps } from "./steps";

interface Request {
  volume: Volume;
  name: string;
  allowed: string[];
  readOnly: boolean;
  hasSecret: boolean;
}

export function useVolumeExports(volume: Volume) {
  const read = () => call(api.GET("/volumes/{volume}/exports", at(volume)));
  return useLive(["exports", volume.id, volume.holder?.client], ["exports", "clients"], read, {
    ...POLLED,
    placeholderData: (last, query) => (query?.queryKey[1] === volume.id ? last : undefined),
  });
}

export function ExportVolume({ volume }: { volume: Volume }) {
  const exports = useVolumeExports(volume).data;
  const protocol = useField<"iscsi" | "nvme">("iscsi");
  const isIscsi = protocol.value === "iscsi";
  const [name, secret, readOnly] = [useField(nameFor(volume)), useField(true), useField(false)];
  const [initiators, hosts] = [useField(""), useField("")];
  const allowed = isIscsi ? initiators : hosts;
  const request = {
    volume,
    name: name.value || "NAME",
    allowed: parseList(allowed.value),
    readOnly: readOnly.value,
    hasSecret: secret.value,
  };
  const steps = isIscsi ? iscsiSteps(request) : nvmeSteps(request);
  const [target, subsystem] = [exports?.iscsi[0], exports?.nvme[0]];
  const holder = exports?.clients.find((client) => client.holder && !/^(iscsi|nvme)\b/.test(client.purpose));
  const isUncertain = (error: unknown) => !(error instanceof ApiError) || error.status === 0 || error.status >= 500;
  return (
    <ActionDialog
      title={`Export ${volume.name} to a host`}
      submit="Export"
      blocked={
        (name.value === "" && "Enter a name.") || (isIscsi && target && `It is already a LUN of ${target.name}.`)
      }
      command={steps.map(({ command }) => command).join("\n")}
      run={async () => {
        await runSteps(steps, { describe: messageOf, isUncertain });
        return undefined;
      }}
    >
      <div>
        <Segments label="Protocol" options={{ iscsi: "iSCSI", nvme: "NVMe/TCP" }} {...protocol} />
      </div>
      <TextField
        label={isIscsi ? "Name of the new target" : "Name of the new subsystem"}
        hint="Lowercase letters, digits, dashes and dots"
        {...name}
      />
      <TextField
        label={isIscsi ? "Allowed initiators" : "Allowed hosts"}
        hint={
          isIscsi
            ? "Names from /etc/iscsi/initiatorname.iscsi, IP addresses or networks, separated by commas"
            : "NQNs from /etc/nvme/hostnqn, separated by commas"
        }
        {...allowed}
      />
      <Checkbox label="Require a generated secret" {...secret} />
      <Checkbox label="Read-only" {...readOnly} />
      {request.allowed.length === 0 && !(isIscsi && secret.value) && (
        <Notice>Without an access rule, only the host of a gateway can connect.</Notice>
      )}
      {(isIscsi ? subsystem : (target ?? subsystem)) && (
        <Notice tone="warn">
          The volume is already exported. A host takes two exports for two disks, and the access rules of one do not
          protect the other.
        </Notice>
      )}
      <Unserved protocol={protocol.value} />
      {holder && (
        <Notice tone="warn">
          The volume is in use by {holder.purpose} on {holder.host}. Unless that shares it, I/O through this export
          waits until it stops.
        </Notice>
      )}
    </ActionDialog>
  );
}

/** A name that both protocols accept. */
function nameFor({ id, name }: Volume): string {
  const plain = name.toLowerCase().replace(/[^a-z0-9]+/g, "-");
  return plain.slice(0, 48).replace(/^-|-$/g, "") || `volume-${id}`;
}

function iscsiSteps({ volume, name, allowed: allow, readOnly, hasSecret }: Request): Step[] {
  const path = { name };
  return [
    {
      command: cairn("iscsi create", [], { name, "no-chap": !hasSecret, allow }),
      run: () => call(api.POST("/iscsi/targets", { body: { name, no_chap: !hasSecret, allow } })),
      creates: {
        name: `target ${name}`,
        command: cairn("iscsi delete", [], { target: name, force: true }),
        undo: () => call(api.DELETE("/iscsi/targets/{name}", { params: { path, query: { force: true } } })),
      },
    },
    {
      command: cairn("iscsi lun create", [], { target: name, volume: volume.name, "read-only": readOnly }),
      run: () => {
        const body = { volume: String(volume.id), read_only: readOnly };
        return call(api.POST("/iscsi/targets/{name}/luns", { params: { path }, body }));
      },
    },
    {
      command: cairn("iscsi start", [], { target: name }),
      run: async () => {
        const target = await call(api.POST("/iscsi/targets/{name}/start", { params: { path } }));
        openDialog(<ConnectIscsi target={target} />);
      },
    },
  ];
}

function nvmeSteps({ volume, name, allowed: hosts, readOnly, hasSecret }: Request): Step[] {
  const path = { name };
  return [
    {
      command: cairn("nvme create", [name], { host: hosts, "no-secret": !hasSecret }),
      run: () => call(api.POST("/nvme/subsystems", { body: { name, hosts, no_secret: !hasSecret } })),
      creates: {
        name: `subsystem ${name}`,
        command: cairn("nvme delete", [name], { force: true }),
        undo: () => call(api.DELETE("/nvme/subsystems/{name}", { params: { path, query: { force: true } } })),
      },
    },
    {
      command: cairn("nvme namespace create", [name, volume.name], { "read-only": readOnly }),
      run: () => {
        const body = { volume: String(volume.id), read_only: readOnly };
        return call(api.POST("/nvme/subsystems/{name}/namespaces", { params: { path }, body }));
      },
    },
    {
      command: cairn("nvme start", [name]),
      run: async () => {
        const body = { running: true };
        const subsystem = await call(api.PATCH("/nvme/subsystems/{name}", { params: { path }, body }));
        openDialog(<ConnectNvme subsystem={subsystem} />);
      },
    },
  ];
}
