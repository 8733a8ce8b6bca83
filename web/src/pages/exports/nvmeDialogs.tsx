// The dialogs that change an NVMe/TCP subsystem.

import { type Schemas, api, call } from "../../api/client";
import { route, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { listText, parseList } from "../../lib/format";
import { navigate } from "../../lib/root";
import { ActionDialog } from "../../ui/dialogs";
import { Notice } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { VolumeField } from "../volumes/VolumeField";
import { OPEN_TO_ALL, Unserved, without } from "./shared";

export type Subsystem = Schemas["NvmeSubsystem"];

export const subsystemUrl = (name: string) => `/exports/nvme/${encodeURIComponent(name)}`;

const at = (name: string) => ({ params: { path: { name } } });

export const seenSubsystem = (subsystem: Subsystem, ...more: (keyof Subsystem)[]) =>
  seenAt(route`/nvme/subsystems/${subsystem.name}`, subsystem, "serial", "hosts", "allow_any_host", ...more);

/** Creates a subsystem, or changes who may use one. */
export function EditSubsystem({ subsystem }: { subsystem?: Subsystem }) {
  const nameField = useField(subsystem?.name ?? "");
  const hostsField = useField(listText(subsystem?.hosts));
  const any = useField(subsystem?.allow_any_host ?? false);
  const mayHaveSecret = subsystem?.has_secret ?? true;
  const secret = useField(mayHaveSecret);
  const name = nameField.value;
  const hosts = any.value ? [] : parseList(hostsField.value);
  const body = { hosts, allow_any_host: any.value, no_secret: mayHaveSecret && !secret.value };
  const unsafe = { "no-secret": body.no_secret };
  const isNarrower =
    subsystem && !any.value && (subsystem.allow_any_host || without(subsystem.hosts, body.hosts).length > 0);
  return (
    <ActionDialog
      title={subsystem ? `Access to ${name}` : "Create a subsystem"}
      submit={subsystem ? "Save" : "Create"}
      blocked={name === "" && "Enter a name."}
      loses={isNarrower && "Hosts that lose access are disconnected, and their I/O fails."}
      command={
        subsystem
          ? cairn("nvme set", [name], { "allow-any-host": String(any.value), hosts: [hosts.join(",")], ...unsafe })
          : cairn("nvme create", [name || "NAME"], { host: hosts, "allow-any-host": any.value, ...unsafe })
      }
      seen={subsystem && seenSubsystem(subsystem)}
      edits={subsystem && body}
      run={async (headers) => {
        if (subsystem) await call(api.PATCH("/nvme/subsystems/{name}", { ...at(name), body, headers }));
        else navigate(subsystemUrl((await call(api.POST("/nvme/subsystems", { body: { name, ...body } }))).name));
        return subsystem ? `Changed the access to ${name}.` : `Created subsystem ${name}. It is stopped.`;
      }}
    >
      {!subsystem && <TextField label="Name" {...nameField} />}
      <Checkbox label="Allow any host" {...any} />
      {any.value && !secret.value && <Notice tone="warn">{OPEN_TO_ALL}</Notice>}
      {!any.value && (
        <TextField
          label="Allowed hosts"
          hint="NQNs, separated by commas. Without any, only loopback connections are accepted."
          {...hostsField}
        />
      )}
      {mayHaveSecret && <Checkbox label="Require a generated secret" {...secret} />}
    </ActionDialog>
  );
}

export function SetSecrets({ subsystem }: { subsystem: Subsystem }) {
  const { name, hosts } = subsystem;
  const host = useField("");
  return (
    <ActionDialog
      title={`New secrets for ${name}`}
      submit="Generate"
      loses={
        subsystem.has_secret
          ? "A host cannot reconnect until it has its new secrets."
          : "Connected hosts are disconnected, and their I/O fails until they have their secrets."
      }
      command={cairn("nvme set-secret", [name], { host: host.value })}
      seen={seenSubsystem(subsystem, "has_secret")}
      run={async (headers) => {
        const body = { host: host.value || undefined };
        await call(api.PUT("/nvme/subsystems/{name}/secret", { ...at(name), body, headers }));
        return "Generated new secrets. Connect shows them.";
      }}
    >
      {subsystem.has_secret && hosts.length > 1 && (
        <SelectField label="Host" options={[["", "All"], ...hosts]} {...host} />
      )}
    </ActionDialog>
  );
}

export function SetRunning({ subsystem }: { subsystem: Subsystem }) {
  const [name, running] = [subsystem.name, !subsystem.running];
  return (
    <ActionDialog
      title={`${running ? "Start" : "Stop"} ${name}`}
      submit={running ? "Start" : "Stop"}
      loses={
        !running && "Connected hosts are disconnected, and their I/O fails. What they have not written yet is lost."
      }
      command={cairn(running ? "nvme start" : "nvme stop", [name])}
      seen={!running && seenSubsystem(subsystem, "namespaces")}
      run={async (headers) => {
        await call(api.PATCH("/nvme/subsystems/{name}", { ...at(name), body: { running }, headers }));
        return `${running ? "Started" : "Stopped"} ${name}.`;
      }}
    >
      {running && <p>All gateways will serve this subsystem.</p>}
      {running && <Unserved protocol="nvme" />}
    </ActionDialog>
  );
}

export function DeleteSubsystem({ subsystem }: { subsystem: Subsystem }) {
  const { name } = subsystem;
  return (
    <ActionDialog
      title={`Delete subsystem ${name}`}
      submit="Delete"
      loses="Its namespace ids and its list of hosts are lost. Its volumes are kept."
      command={cairn("nvme delete", [name])}
      seen={seenSubsystem(subsystem, "namespaces")}
      run={async (headers) => {
        await call(api.DELETE("/nvme/subsystems/{name}", { ...at(name), headers }));
        navigate("/exports/nvme", { replace: true });
        return `Deleted subsystem ${name}.`;
      }}
    />
  );
}

export function AddNamespace({ name }: { name: string }) {
  const [volume, blockSize, readOnly] = [useField(""), useField(""), useField(false)];
  return (
    <ActionDialog
      title={`Add a namespace to ${name}`}
      submit="Add"
      blocked={volume.value === "" && "Enter a volume."}
      command={cairn("nvme namespace create", [name, volume.value || "VOLUME"], {
        "block-size": blockSize.value,
        "read-only": readOnly.value,
      })}
      run={async () => {
        const body = {
          volume: volume.value,
          block_size: Number(blockSize.value) || undefined,
          read_only: readOnly.value,
        };
        const { id } = await call(api.POST("/nvme/subsystems/{name}/namespaces", { ...at(name), body }));
        return `Added ${volume.value} as namespace ${id}.`;
      }}
    >
      <Fields>
        <VolumeField {...volume} />
        <SelectField label="Block size" options={[["", "As before, or 512"], "512", "4096"]} {...blockSize} />
      </Fields>
      <Checkbox label="Read-only" {...readOnly} />
    </ActionDialog>
  );
}

export function RemoveNamespace({ name, row }: { name: string; row: Schemas["NvmeNamespace"] }) {
  const { id } = row;
  return (
    <ActionDialog
      title={`Remove namespace ${id} from ${name}`}
      submit="Remove"
      loses="Hosts lose this disk at once, with what they have not written to it yet. The volume is kept."
      command={cairn("nvme namespace delete", [name, id])}
      seen={seenAt(route`/nvme/subsystems/${name}/namespaces`, row, "id", "volume_id")}
      run={async (headers) => {
        await call(api.DELETE("/nvme/subsystems/{name}/namespaces/{id}", { params: { path: { name, id } }, headers }));
        return `Removed namespace ${id}.`;
      }}
    />
  );
}
