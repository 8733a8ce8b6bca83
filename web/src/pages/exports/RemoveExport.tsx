// The dialogs that take a volume out of an export. A target or subsystem that has no other volume goes with it.

import { type Schemas, api, call, messageOf } from "../../api/client";
import { route, seenAt, useOnce } from "../../api/seen";
import { cairn } from "../../lib/command";
import { ActionDialog, Dialog } from "../../ui/dialogs";
import { Notice } from "../../ui/display";
import { Skeleton } from "../../ui/layout";
import { RemoveLun, seenTarget } from "./iscsiDialogs";
import { RemoveNamespace, seenSubsystem } from "./nvmeDialogs";

const LOSES = "Hosts lose this disk at once, with what they have not written to it yet. The volume is kept.";

function Pending({ name, error }: { name: string; error: unknown }) {
  return <Dialog title={name}>{error ? <Notice tone="bad">{messageOf(error)}</Notice> : <Skeleton />}</Dialog>;
}

export function RemoveFromTarget({ name, row }: { name: string; row: Schemas["IscsiLun"] }) {
  const path = { name };
  const { data: target, error } = useOnce(() => call(api.GET("/iscsi/targets/{name}", { params: { path } })));
  if (!target) return <Pending {...{ name, error }} />;
  if (target.luns.length !== 1) return <RemoveLun {...{ name, row }} />;
  const luns = route`/iscsi/targets/${name}/luns`;
  return (
    <ActionDialog
      title={`Delete target ${name}`}
      submit="Delete"
      loses={LOSES}
      command={cairn("iscsi delete", [], { target: name, force: true })}
      seen={[seenTarget(target), seenAt(luns, { total: 1 }, "total"), seenAt(luns, row, "lun", "volume_id")]}
      run={async (headers) => {
        await call(api.DELETE("/iscsi/targets/{name}", { params: { path, query: { force: true } }, headers }));
        return `Deleted target ${name}.`;
      }}
    >
      <p>The target has no other volume, so it is deleted with its access rules.</p>
    </ActionDialog>
  );
}

export function RemoveFromSubsystem({ name, row }: { name: string; row: Schemas["NvmeNamespace"] }) {
  const path = { name };
  const { data: subsystem, error } = useOnce(() => call(api.GET("/nvme/subsystems/{name}", { params: { path } })));
  if (!subsystem) return <Pending {...{ name, error }} />;
  if (subsystem.namespaces.length !== 1) return <RemoveNamespace {...{ name, row }} />;
  const namespace = seenAt(route`/nvme/subsystems/${name}/namespaces`, row, "id", "volume_id");
  return (
    <ActionDialog
      title={`Delete subsystem ${name}`}
      submit="Delete"
      loses={LOSES}
      command={cairn("nvme delete", [name], { force: true })}
      seen={[seenSubsystem(subsystem, "namespaces"), namespace]}
      run={async (headers) => {
        await call(api.DELETE("/nvme/subsystems/{name}", { params: { path, query: { force: true } }, headers }));
        return `Deleted subsystem ${name}.`;
      }}
    >
      <p>The subsystem has no other volume, so it is deleted with its list of hosts.</p>
    </ActionDialog>
  );
}
