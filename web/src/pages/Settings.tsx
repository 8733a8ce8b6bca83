// The cluster's configuration parameters, with their defaults.

import { type Schemas, api, call, everything, useLive } from "../api/client";
import { seenAt } from "../api/seen";
import { useChoice, useParameter } from "../lib/browser";
import { cairn } from "../lib/command";
import { sentence } from "../lib/format";
import { parseQuantity, quantity } from "../lib/quantity";
import { Button, Segments } from "../ui/Button";
import { Action, ActionDialog } from "../ui/dialogs";
import { None } from "../ui/display";
import { Search, SelectField, TextField, useField } from "../ui/fields";
import { Prose } from "../ui/Findings";
import { Empty, Loaded, Page, Panel } from "../ui/layout";
import { type Columns, Table } from "../ui/Table";

type Parameter = Schemas["Parameter"];

const EXAMPLES: Record<string, string> = { seconds: "90 s, 5 min, 2 h or 7 days", bytes: "512 MiB or 10 GiB" };

/** The server describes the bare number. Here a switch is on or off, and other values name their unit. */
function meaning({ description, unit }: Parameter): string {
  if (unit === "switch") return sentence(description.replace(/^1:/, "On:").replace("; 0:", "; off:"));
  return sentence(description.replace(/^Seconds /, "Time ").replace(/^Bytes /, "Space "));
}

const COLUMNS: Columns<Parameter> = [
  {
    title: "Parameter",
    kind: "wrap",
    cell: (row) => (
      <>
        <code>{row.key}</code>
        <p className="muted">
          <Prose text={meaning(row)} />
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
        quantity(row.value, row.unit)
      ) : (
        <>
          <span className="badge accent">Changed</span> <strong>{quantity(row.value, row.unit)}</strong>
        </>
      ),
  },
  {
    title: "Default",
    width: 130,
    kind: "number",
    cell: (row) => (
      <None>
        <span className="stacked-label">Default: </span>
        {quantity(row.default, row.unit)}
      </None>
    ),
  },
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
    (view === "all" || row.value !== row.default) && `${row.key} ${meaning(row)}`.toLowerCase().includes(search);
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
              stacked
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
  const { key, min, max, unit } = parameter;
  const shown = (value: number) => quantity(value, unit);
  const text = useField(shown(parameter.value));
  // Whoever replaces `7 days` with `14` does not mean seconds.
  const lacksUnit = (unit === "seconds" || unit === "bytes") && /^\s*[1-9][\d,.]*\s*$/.test(text.value);
  const value = lacksUnit ? undefined : parseQuantity(text.value, unit);
  const range = max < Number.MAX_SAFE_INTEGER ? `from ${shown(min)} to ${shown(max)}` : `of at least ${shown(min)}`;
  const examples = EXAMPLES[unit ?? ""];
  const form = examples ? `value ${range}, written as in ${examples}` : `whole number ${range}`;
  const suffix = value ? ({ seconds: "s", bytes: "B" }[String(unit)] ?? "") : "";
  const problem = (value === undefined || value < min || value > max) && `Enter a ${form}.`;
  return (
    <ActionDialog
      title={`Change ${key}`}
      submit="Save"
      blocked={(problem && "Enter a valid value.") || (value === parameter.value && "Nothing is changed yet.")}
      command={cairn("config set", [`${key}=${value ?? "VALUE"}${suffix}`])}
      seen={seenAt("/config", parameter, "key", "value")}
      run={async (headers, query) => {
        const body = { values: { [key]: value ?? parameter.value } };
        await call(api.PATCH("/config", { params: { query }, body, headers }));
        return `Set ${key} to ${shown(value ?? parameter.value)}.`;
      }}
    >
      <p>
        <Prose text={meaning(parameter)} />
      </p>
      {unit === "switch" ? (
        <SelectField label="Value" hint="It applies to the whole cluster." options={["On", "Off"]} {...text} />
      ) : (
        <TextField label="Value" hint={`A ${form}. It applies to the whole cluster.`} error={problem} {...text} />
      )}
      <div>
        <Button
          blocked={value === parameter.default && "This is the default."}
          onClick={() => text.onChange(shown(parameter.default))}
        >
          Use the default, {shown(parameter.default)}
        </Button>
      </div>
    </ActionDialog>
  );
}
