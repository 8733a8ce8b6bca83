// Projects: the sets of volumes and files to which client hosts are limited.

import { Link } from "wouter";
import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { route, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, count, exactSize, listText, parseList, parseQuota } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";

type Project = Schemas["Project"];

const COLUMNS: Columns<Project> = [
  { title: "Name", cell: ({ name }) => <Link href={`/projects/${name}`}>{name}</Link> },
  { title: "Directory", cell: ({ directory }) => directory ?? <None /> },
  { title: "Volumes", width: 100, cell: ({ volumes }) => count(volumes) },
  { title: "Size", width: 110, cell: ({ size, files_size }) => bytes(size + files_size) },
  { title: "Quota", width: 110, cell: ({ quota }) => (quota ? bytes(quota) : <None />) },
  {
    title: "Actions",
    kind: "actions",
    width: 130,
    cell: (project) => (
      <>
        <Action needs="admin" label={`Edit project ${project.name}`} dialog={<EditProject project={project} />}>
          Edit
        </Action>
        <Action needs="admin" danger label={`Delete project ${project.name}`} dialog={<Delete project={project} />}>
          Delete
        </Action>
      </>
    ),
  },
];

export const useProjects = () =>
  useLive(["projects"], ["events", "volumes"], () => everything((page) => api.GET("/projects", page)));

const seenProject = (project: Project) =>
  seenAt(route`/projects/${project.name}`, project, "name", "quota", "directory", "keys", "templates");

export function Projects() {
  const create = (
    <Action needs="admin" dialog={<EditProject />}>
      Create project
    </Action>
  );
  const empty = <Empty title="No projects">A client host reaches only the volumes and files of its projects.</Empty>;
  return (
    <Panel title="Projects" aside={create}>
      <Loaded query={useProjects()}>
        {(rows) => <Table label="Projects" columns={COLUMNS} rows={rows} rowKey={({ name }) => name} empty={empty} />}
      </Loaded>
    </Panel>
  );
}

/** The values of an option that replaces a list. An empty name empties it. */
function replacing(old: string[] | undefined, names: string[]): string[] {
  return old?.length && names.length === 0 ? [""] : names;
}

function EditProject({ project }: { project?: Project }) {
  const field = useField(project?.name ?? "");
  const quota = useField(project?.quota ? exactSize(project.quota) : "");
  const directory = useField(project?.directory ?? "");
  const keys = useField(listText(project?.keys));
  const templates = useField(listText(project?.templates));
  const ownSettings = useField(project?.own_settings ?? false);
  const name = field.value;
  const body = {
    quota: parseQuota(quota.value || "0"),
    directory: directory.value === (project?.directory ?? "") ? undefined : directory.value,
    keys: parseList(keys.value),
    templates: parseList(templates.value),
    own_settings: ownSettings.value,
  };
  return (
    <ActionDialog
      title={project ? `Edit project ${name}` : "Create a project"}
      submit={project ? "Save" : "Create"}
      blocked={(name === "" && "Enter a name.") || (body.quota === undefined && "Enter a size such as 10T.")}
      command={cairn(project ? "project set" : "project create", [name || "NAME"], {
        quota: body.quota ? exactSize(body.quota) : project && "0",
        directory: body.directory === undefined ? [] : [body.directory],
        key: replacing(project?.keys, body.keys),
        template: replacing(project?.templates, body.templates),
        "own-settings": body.own_settings && !project?.own_settings,
        "no-own-settings": !body.own_settings && project?.own_settings,
      })}
      seen={project && seenProject(project)}
      edits={project && body}
      run={async (headers) => {
        if (project) await call(api.PATCH("/projects/{name}", { params: { path: { name } }, body, headers }));
        else await call(api.POST("/projects", { body: { name, ...body } }));
        return `Saved project ${name}.`;
      }}
    >
      {!project && <TextField label="Name" {...field} />}
      <TextField label="Quota" hint="For its volumes and files together. Empty for no limit." {...quota} />
      <TextField label="Directory" hint="An empty or new directory for its files, such as /acme." {...directory} />
      <TextField label="Encryption keys" hint="Separated by commas, the default first." {...keys} />
      <TextField label="Templates" hint="Separated by commas, the default first." {...templates} />
      <Checkbox label="Its hosts and tokens choose placement, limits and tags freely" {...ownSettings} />
      <p>
        The tag <code>cairn.project={name || "NAME"}</code> puts a volume into this project.
      </p>
    </ActionDialog>
  );
}

function Delete({ project }: { project: Project }) {
  const { name } = project;
  const purges = useField(false);
  const purge = purges.value || undefined;
  return (
    <ActionDialog
      title={`Delete project ${name}`}
      submit="Delete"
      loses={purge ? "All that the project owns is destroyed." : "Client hosts lose their rights in this project."}
      confirmWord={purge && name}
      blocked={!purge && project.volumes + project.files > 0 && "It still has volumes or files."}
      command={cairn("project delete", [name], { purge })}
      seen={seenProject(project)}
      run={async (headers, confirmed) => {
        const params = { path: { name }, query: { purge, ...confirmed } };
        const outcome = await call(api.DELETE("/projects/{name}", { params, headers }));
        const left = outcome?.beyond_reach ?? [];
        return `Deleted project ${name}.${left.length > 0 ? ` Not reached: ${left.join("; ")}.` : ""}`;
      }}
    >
      <Checkbox label="Purge its volumes, files, buckets, backups, users and keys" {...purges} />
    </ActionDialog>
  );
}
