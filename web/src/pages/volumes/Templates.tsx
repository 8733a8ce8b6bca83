// Templates: named sets of volume settings.

import { type Schemas, api, call } from "../../api/client";
import { useTemplates } from "../../api/queries";
import { route } from "../../api/seen";
import { cairn } from "../../lib/command";
import { withWarnings } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { describeFastReplicas } from "./qos";
import { describeLimits, useSettings } from "./settings";
import { VolumeTabs } from "./Volumes";

type Template = Schemas["Template"];

const UNSET = <None>Default</None>;

const seenTemplate = (values: Template) => ({ path: route`/templates/${values.name}`, values });

const COLUMNS: Columns<Template> = [
  { title: "Name", cell: ({ name }) => name },
  { title: "Replicas", width: 110, cell: ({ replicas, encoding }) => encoding ?? replicas ?? UNSET },
  { title: "Compression", width: 120, cell: ({ compression }) => compression ?? UNSET },
  { title: "Failure domain", width: 140, cell: (row) => row.failure_domain ?? UNSET },
  { title: "Tier", width: 100, cell: ({ tier }) => tier ?? UNSET },
  { title: "Fast replicas", width: 120, cell: ({ qos }) => describeFastReplicas(qos) ?? <None /> },
  { title: "Limits", cell: (row) => describeLimits(row) || <None /> },
  {
    title: "Actions",
    kind: "actions",
    width: 130,
    cell: (template) => (
      <>
        <Action needs="operator" label={`Edit ${template.name}`} dialog={<EditTemplate template={template} />}>
          Edit
        </Action>
        <Action
          needs="operator"
          danger
          label={`Delete ${template.name}`}
          dialog={<DeleteTemplate template={template} />}
        >
          Delete
        </Action>
      </>
    ),
  },
];

export function Templates() {
  const create = (
    <Action needs="operator" primary dialog={<EditTemplate />}>
      Create template
    </Action>
  );
  const empty = (
    <Empty title="No templates">A template is a named set of placement settings and limits for new volumes.</Empty>
  );
  return (
    <Page title="Volumes" actions={create}>
      <VolumeTabs />
      <Panel>
        <Loaded query={useTemplates()}>
          {(rows) => (
            <Table label="Templates" columns={COLUMNS} rows={rows} rowKey={({ name }) => name} empty={empty} />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

function EditTemplate({ template }: { template?: Template }) {
  const field = useField(template?.name ?? "");
  const name = field.value;
  const { placementFields, limitFields, changes, pairs, problem } = useSettings(template);
  const applies = useField(false);
  const apply = applies.value || undefined;
  return (
    <ActionDialog
      title={template ? `Edit template ${name}` : "Create a template"}
      submit={template ? "Save" : "Create"}
      blocked={
        name === ""
          ? "Enter a name."
          : problem || (template && pairs.length === 0 && !apply && "Nothing is changed yet.")
      }
      command={cairn(template ? "template set" : "template create", [name || "NAME", ...pairs], { apply })}
      seen={template && seenTemplate(template)}
      run={async (headers) => {
        const saved = template
          ? await call(
              api.PATCH("/templates/{name}", { params: { path: { name }, query: { apply } }, body: changes, headers }),
            )
          : await call(api.POST("/templates", { body: { name, ...changes } }));
        return withWarnings(`Saved template ${name}.`, saved);
      }}
    >
      {template ? (
        <Checkbox label="Also change the volumes that have it" {...applies} />
      ) : (
        <TextField label="Name" {...field} />
      )}
      {placementFields}
      {limitFields}
    </ActionDialog>
  );
}

function DeleteTemplate({ template }: { template: Template }) {
  const { name } = template;
  return (
    <ActionDialog
      title={`Delete template ${name}`}
      submit="Delete"
      loses="New volumes can no longer use this template. Existing volumes keep their settings."
      command={cairn("template delete", [name])}
      seen={seenTemplate(template)}
      run={async (headers) => {
        await call(api.DELETE("/templates/{name}", { params: { path: { name } }, headers }));
        return `Deleted template ${name}.`;
      }}
    />
  );
}
