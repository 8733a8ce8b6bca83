// The lifecycle rules of a bucket.

import { type Schemas, api, call } from "../../api/client";
import type { Precondition } from "../../api/seen";
import { cairn, quote } from "../../lib/command";
import { bytes, capitalize, exactSize, parseCount, parseQuota, plural } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Status } from "../../ui/display";
import { Checkbox, Fields, TextField, useField } from "../../ui/fields";
import { Empty, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { type Settings, parseTags, seenSettings, tagsText } from "./shared";

type Rule = Schemas["S3LifecycleRule"];

interface Props {
  name: string;
  settings: Settings;
}

const dateText = (seconds: number) => new Date(seconds * 1000).toISOString().slice(0, 10);
const seenRules = ({ name, settings }: Props) => seenSettings(name, settings, "lifecycle");

function parseDate(text: string): number | undefined {
  const seconds = Date.parse(text) / 1000;
  return seconds >= 0 && dateText(seconds) === text ? seconds : undefined;
}

function describeFilter(rule: Rule): string {
  const conditions = [
    rule.prefix && `whose keys start with “${rule.prefix}”`,
    tagsText(rule.tags) && `with the tags ${tagsText(rule.tags)}`,
    rule.larger_than != null && `over ${bytes(rule.larger_than)}`,
    rule.smaller_than != null && `under ${bytes(rule.smaller_than)}`,
  ].filter(Boolean);
  return conditions.length > 0 ? `objects ${conditions.join(", ")}` : "all objects";
}

function describeEffect(rule: Rule): string {
  const kept = rule.keep_noncurrent ? `, except the newest ${rule.keep_noncurrent}` : "";
  const effects = [
    rule.expire_days && `Expires objects after ${plural(rule.expire_days, "day")}.`,
    rule.expire_date != null && `Expires objects from ${dateText(rule.expire_date)} (UTC) on.`,
    rule.noncurrent_days && `Deletes old versions after ${plural(rule.noncurrent_days, "day")}${kept}.`,
    rule.expire_delete_markers && "Removes delete markers that hide nothing.",
    rule.abort_upload_days && `Aborts unfinished uploads after ${plural(rule.abort_upload_days, "day")}.`,
  ];
  return effects.filter(Boolean).join(" ");
}

/** The command and the request for a change of the list. */
function changing({ name, settings }: Props, change: (rules: Rule[]) => Rule[], result: string) {
  const rules = change(settings.lifecycle);
  const json = JSON.stringify(rules, (_, value: unknown) => (value === null || value === false ? undefined : value));
  return {
    command: `printf %s ${quote(json)} | ${cairn("s3 bucket set-lifecycle", [name])} -`,
    run: async (headers: Precondition, query: { confirm?: true }) => {
      await call(
        api.PUT("/s3/buckets/{name}/lifecycle", { params: { path: { name }, query }, body: { rules }, headers }),
      );
      return result;
    },
  };
}

export function Lifecycle(props: Props) {
  const remove = ({ id }: Rule) => (
    <ActionDialog
      title={`Delete rule ${id}`}
      submit="Delete"
      seen={seenRules(props)}
      {...changing(props, (rules) => rules.filter((rule) => rule.id !== id), `Deleted rule ${id}.`)}
    >
      <p>It expires nothing more.</p>
    </ActionDialog>
  );
  const columns: Columns<Rule> = [
    { title: "Name", width: 170, cell: ({ id }) => id },
    {
      title: "State",
      width: 100,
      cell: ({ disabled }) => <Status tone={disabled ? "idle" : "ok"}>{disabled ? "Disabled" : "Enabled"}</Status>,
    },
    { title: "Applies to", kind: "wrap", cell: (rule) => capitalize(describeFilter(rule)) },
    { title: "Effect", kind: "wrap", cell: describeEffect },
    {
      title: "Actions",
      kind: "actions",
      width: 130,
      cell: (rule) => (
        <>
          <Action needs="admin" label={`Edit ${rule.id}`} dialog={<EditRule {...props} old={rule} />}>
            Edit
          </Action>
          <Action needs="admin" danger label={`Delete ${rule.id}`} dialog={remove(rule)}>
            Delete
          </Action>
        </>
      ),
    },
  ];
  const add = (
    <Action needs="admin" dialog={<EditRule {...props} />}>
      Add rule
    </Action>
  );
  const empty = (
    <Empty title="No rules">A rule deletes objects, old versions or unfinished uploads after a time.</Empty>
  );
  return (
    <Panel title="Lifecycle" aside={add}>
      <Table
        label="Lifecycle rules"
        columns={columns}
        rows={props.settings.lifecycle}
        rowKey={({ id }) => id ?? ""}
        empty={empty}
      />
    </Panel>
  );
}

/** An optional number. */
function useNumber(
  old: number | null | undefined,
  parse = parseCount,
  show: (value: number) => string = String,
  form = "Enter a whole number.",
) {
  const field = useField(old == null ? "" : show(old));
  const value = parse(field.value.trim());
  return { value, input: { ...field, error: field.value.trim() !== "" && value === undefined && form } };
}

function EditRule({ old, ...props }: Props & { old?: Rule }) {
  const [id, prefix, tags] = [useField(old?.id ?? ""), useField(old?.prefix ?? ""), useField(tagsText(old?.tags))];
  const [markers, disabled] = [useField(old?.expire_delete_markers ?? false), useField(old?.disabled ?? false)];
  const numbers = {
    expire_days: useNumber(old?.expire_days),
    noncurrent_days: useNumber(old?.noncurrent_days),
    keep_noncurrent: useNumber(old?.keep_noncurrent),
    abort_upload_days: useNumber(old?.abort_upload_days),
    expire_date: useNumber(old?.expire_date, parseDate, dateText, "Enter a date such as 2031-01-31."),
    larger_than: useNumber(old?.larger_than, parseQuota, exactSize, "Enter a size such as 10M."),
    smaller_than: useNumber(old?.smaller_than, parseQuota, exactSize, "Enter a size such as 10M."),
  };
  const rule: Rule = {
    id: id.value,
    prefix: prefix.value,
    tags: parseTags(tags.value, old?.tags),
    ...Object.fromEntries(Object.entries(numbers).map(([name, { value }]) => [name, value])),
    expire_delete_markers: markers.value,
    disabled: disabled.value,
  };
  const problem = Object.values(numbers).find(({ input }) => input.error)?.input.error;
  const deletes = !rule.disabled && (rule.expire_days ?? rule.expire_date ?? rule.noncurrent_days) != null;
  const change = (rules: Rule[]) => (old ? rules.map((it) => (it.id === old.id ? rule : it)) : [...rules, rule]);
  return (
    <ActionDialog
      title={old ? `Edit rule ${old.id}` : "Add a lifecycle rule"}
      submit="Save"
      blocked={id.value === "" ? "Enter a name." : problem || (!describeEffect(rule) && "Say what the rule deletes.")}
      loses={deletes && `Within an hour it applies to ${describeFilter(rule)}, including those that exist already.`}
      seen={seenRules(props)}
      edits={old && rule}
      {...changing(props, change, `Saved rule ${id.value}.`)}
    >
      <Fields>
        <TextField label="Name" {...id} />
        <TextField label="Keys that start with" placeholder="All keys" {...prefix} />
      </Fields>
      <Fields>
        <TextField label="Days until objects expire" placeholder="Never" {...numbers.expire_days.input} />
        <TextField label="Days until uploads are aborted" placeholder="Never" {...numbers.abort_upload_days.input} />
      </Fields>
      <Fields>
        <TextField label="Days until old versions are deleted" placeholder="Never" {...numbers.noncurrent_days.input} />
        <TextField label="Old versions that always stay" placeholder="0" {...numbers.keep_noncurrent.input} />
      </Fields>
      <Checkbox label="Remove delete markers that hide no version" {...markers} />
      <details>
        <summary>Tags, sizes and a date</summary>
        <div className="stack">
          <Fields>
            <TextField label="Objects with these tags" placeholder="class=temp" {...tags} />
            <TextField label="Date of expiry (UTC)" placeholder="YYYY-MM-DD" {...numbers.expire_date.input} />
          </Fields>
          <Fields>
            <TextField label="Larger than" {...numbers.larger_than.input} />
            <TextField label="Smaller than" {...numbers.smaller_than.input} />
          </Fields>
        </div>
      </details>
      <Checkbox label="Disabled" {...disabled} />
    </ActionDialog>
  );
}
