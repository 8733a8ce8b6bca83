// The dialog that takes a metadata server out of the group.

import { type Schemas, api, call } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { plural } from "../../lib/format";
import { ActionDialog } from "../../ui/dialogs";

type MetadataServer = Schemas["MetadataServer"];

export function RemoveMetadataServer({ server: { id, addr }, all }: { server: MetadataServer; all: MetadataServer[] }) {
  const left = all.filter((other) => other.voter && other.id !== id).length;
  const spare = Math.floor((left - 1) / 2);
  const effect = spare > 0 ? `survives the failure of ${spare}` : "stops if one fails";
  return (
    <ActionDialog
      title={`Remove MDS#${id} at ${addr}`}
      submit="Remove"
      loses={`The server can never rejoin. With ${plural(left, "metadata server")} left, the cluster ${effect}.`}
      confirmWord={String(id)}
      command={cairn("mds delete", [id])}
      seen={[
        seenAt("/metadata-servers", { id, addr }, "id", "addr"),
        seenAt("/metadata-servers", { total: all.length }, "total"),
      ]}
      run={async (headers) => {
        await call(api.DELETE("/metadata-servers/{id}", { params: { path: { id } }, headers }));
        return `Removed MDS#${id}.`;
      }}
    >
      <p>
        Its process exits. To add another one, run <code>cairn node join --mds</code> on a host.
      </p>
    </ActionDialog>
  );
}
