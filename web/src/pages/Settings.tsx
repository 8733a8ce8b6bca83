// The cluster's configuration parameters, with their defaults.

import { type Schemas, api, call, everything, useLive } from "../api/client";
import { useChoice, useParameter } from "../lib/browser";
import { cairn } from "../lib/command";
import { count, parseCount, sentence } from "../lib/format";
import { Button, Segments } from "../ui/Button";
import { Action, ActionDialog } from "../ui/dialogs";
import { None } from "../ui/display";
import { Search, TextField, useField } from "../ui/fields";
import { Prose } from "../ui/Findings";
import { Empty, Loaded, Page, Panel } from "../ui/layout";
import { type Columns, Table } from "../ui/Table";

type Parameter = Schemas["Parameter"];

const COLUMNS: Columns<Parameter> = [
  {
    title: "Parameter",
    kind: "wrap",
    cell: ({ key, description }) => (
      <>
        <code>{key}</code>
        <p className="muted">
          <Prose text={sentence(description)} />
        </p>
      </>
    ),
  },
  {
    title: "Value",
    width: 200,
    kind: "number",
    cell: (row) =>
      row.value === row.default ? (
        count(row.value)
      ) : (
        <>
          <span className="badge accent">Changed</span> <strong>{count(row.value)}</strong>
        </>
      ),
  },
  { title: "Default", width: 130, kind: "number", cell: (row) => <None>{count(row.default)}</None> },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: (row) => (
      <Action needs="admin" label={`Change ${row.key}`} dialog={<Change parameter={row} />}>
        Change
      </Action>
    ),
  },
];

export function Settings() {
  const parameters = useLive(["config"], ["config"], () => everything((page) => api.GET("/config", page)));
  const search = useParameter("search").toLowerCase();
  const [view, setView] = useChoice("show", ["all", "changed"]);
  const isShown = (row: Parameter) =>
    (view === "all" || row.value !== row.default) && `${row.key} ${row.description}`.toLowerCase().includes(search);
  const empty = <Empty title={search ? "No parameter matches" : "Every parameter has its default value"} />;
  return (
    <Page title="Settings">
      <div className="row">
        <Search name="search" label="Search parameters" />
        <Segments label="Show" value={view} options={{ all: "All", changed: "Changed" }} onChange={setView} />
      </div>
      <Panel>
        <Loaded query={parameters}>
          {(all) => (
            <Table
              label="Parameters"
              columns={COLUMNS}
              rows={all.filter(isShown)}
              rowKey={({ key }) => key}
              empty={empty}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

function Change({ parameter }: { parameter: Parameter }) {
  const { key, min, max, description } = parameter;
  const text = useField(String(parameter.value));
  const value = parseCount(text.value);
  const range = Number.isSafeInteger(max) ? `from ${count(min)} to ${count(max)}` : `of at least ${count(min)}`;
  const problem = (value === undefined || value < min || value > max) && `Enter a whole number ${range}.`;
  return (
    <ActionDialog
      title={`Change ${key}`}
      submit="Save"
      blocked={problem || (value === parameter.value && "Nothing is changed yet.")}
      command={cairn("set-config", [`${key}=${value ?? "VALUE"}`])}
      run={async () => {
        await call(api.PATCH("/config", { body: { values: { [key]: value ?? parameter.value } } }));
        return `Set ${key} to ${count(value)}.`;
      }}
    >
      <p>
        <Prose text={sentence(description)} />
      </p>
      <TextField
        label="Value"
        hint={`A whole number ${range}. It applies to the whole cluster.`}
        error={problem}
        {...text}
      />
      <div>
        <Button
          blocked={value === parameter.default && "This is the default."}
          onClick={() => text.onChange(String(parameter.default))}
        >
          Use the default, {count(parameter.default)}
        </Button>
      </div>
    </ActionDialog>
  );
}
