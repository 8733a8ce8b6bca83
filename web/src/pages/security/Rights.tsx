// The rights of a client host in projects.

import { type Schemas, api, call } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { ActionDialog } from "../../ui/dialogs";
import { SelectField, useField } from "../../ui/fields";
import { useProjects } from "./Projects";

type Node = Schemas["ClusterNode"];

export const RIGHTS: [string, string][] = [
  ["read", "Read and clone snapshots"],
  ["use", "Use volumes"],
  ["manage", "Use, create and delete volumes"],
];

export function describeAccess({ role, grants }: Node): string {
  if (role !== "client") return "Full";
  const rights = Object.entries(grants).map(([project, right]) => `${right} ${project}`);
  return `Client: ${rights.join(", ") || "no project"}`;
}

export function EditRights({ node }: { node: Node }) {
  const names = (useProjects().data ?? []).map(({ name }) => name);
  const grants = new Map(Object.entries(node.grants));
  const chosenProject = useField([...grants.keys()][0] ?? "");
  const chosenRight = useField<string | undefined>(undefined);
  const project = chosenProject.value || (names[0] ?? "");
  const present = grants.get(project) ?? "";
  const right = chosenRight.value ?? present;
  const losesWrites = ["use", "manage"].includes(present) && ["", "read"].includes(right);
  return (
    <ActionDialog
      title={`Rights of ${node.name}`}
      submit="Save"
      blocked={(project === "" && "Create a project first.") || (right === present && "Nothing is changed yet.")}
      loses={losesWrites && `Each process of this host that has a volume of ${project} open loses all its volumes.`}
      command={
        right ? cairn("node grant", [node.key], { [right]: project }) : cairn("node ungrant", [node.key, project])
      }
      seen={seenAt("/security#nodes", node, "key", "grants")}
      run={async (headers) => {
        const body = { grants: { [project]: right || null } };
        await call(api.PATCH("/security/nodes/{node}", { params: { path: { node: node.key } }, body, headers }));
        return `Changed the rights of ${node.name}.`;
      }}
    >
      <SelectField label="Project" options={names} value={project} onChange={chosenProject.onChange} />
      <SelectField label="Right" options={[["", "None"], ...RIGHTS]} value={right} onChange={chosenRight.onChange} />
    </ActionDialog>
  );
}
