// What snapshot policies and backup policies share: their fields, their columns and their buttons.

import type { ReactNode } from "react";
import type { Schemas } from "../../api/client";
import type { Role } from "../../api/session";
import { errorText, listText, parseCount, parseList } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { None, Notice, Status } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import type { Column } from "../../ui/Table";
import { WhenNs, exactInterval, parseInterval } from "./shared";

type Retention = Schemas["Retention"];
export type Policy = Omit<Schemas["Policy"], "default" | "copy">;

interface PolicyRow {
  policy: Policy;
  status?: { run_ns?: number | null; volumes: number; error?: string | null } | null;
  next_run_ns: number;
}

const COUNTS = { last: "Newest", hourly: "Hourly", daily: "Daily", weekly: "Weekly", monthly: "Monthly" };
const COUNT_NAMES = Object.keys(COUNTS) as (keyof Retention)[];
const KEPT_MAX = 500;
const UNITS: Record<string, string> = { s: "seconds", m: "minutes", h: "hours", d: "days" };
const RHYTHMS = { hourly: "Hourly", daily: "Daily", weekly: "On Mondays", monthly: "On the 1st" };
const TIME_OF_DAY = /^([01]\d|2[0-3]):[0-5]\d$/;

const keptNames = (keep: Retention) => COUNT_NAMES.filter((name) => keep[name]);

/** How often a policy without an interval runs. */
function rhythmOf(keep: Retention): string | undefined {
  const name = keptNames(keep).find((name) => name !== "last");
  return name && RHYTHMS[name];
}

export function describeKeep(keep: Retention): string {
  return keptNames(keep)
    .map((name) => `${keep[name]} ${COUNTS[name].toLowerCase()}`)
    .join(", ");
}

export function describeSchedule({ every_seconds: every, at, keep }: Policy): string {
  const rhythm = every ? `Every ${exactInterval(every)}` : rhythmOf(keep);
  const isWithinDay = every ? every < 86_400 : Boolean(keep.hourly);
  return isWithinDay ? `${rhythm}${at ? ` from ${at}` : ""}` : `${rhythm} at ${at ?? "00:00"}`;
}

/** The columns from the schedule to the last run. `others` describes the volumes that a policy does not name. */
export function policyColumns<T extends PolicyRow>(others: (row: T) => string | false | undefined): Column<T>[] {
  const chosen = (row: T) => {
    const { tags = [], templates = [] } = row.policy;
    return [...tags.map((it) => `tag ${it}`), ...templates.map((it) => `template ${it}`), others(row)].filter(Boolean);
  };
  return [
    {
      title: "Schedule",
      kind: "wrap",
      width: 150,
      cell: ({ policy }) => (
        <>
          {describeSchedule(policy)}
          <div className="muted">{policy.time_zone ?? "UTC"}</div>
        </>
      ),
    },
    {
      title: "Keeps",
      kind: "wrap",
      cell: ({ policy }) => describeKeep(policy.keep),
    },
    { title: "Applies to", kind: "wrap", cell: (row) => chosen(row).join(", ") || <None /> },
    { title: "Volumes", width: 76, kind: "number", cell: ({ status }) => status?.volumes ?? <None /> },
    {
      title: "Last run",
      kind: "wrap",
      cell: ({ status, next_run_ns }) => (
        <>
          {status?.error ? <Status tone="bad">{errorText(status.error)}</Status> : <WhenNs ns={status?.run_ns} />}
          <div className="muted">
            next <WhenNs ns={next_run_ns} />
          </div>
        </>
      ),
    },
  ];
}

export function actionsColumn<T extends PolicyRow>(
  needs: Role,
  dialogs: (row: T) => Record<"Run" | "Edit" | "Delete", ReactNode>,
): Column<T> {
  const cell = (row: T) =>
    Object.entries(dialogs(row)).map(([verb, dialog]) => (
      <Action key={verb} needs={needs} danger={verb === "Delete"} label={`${verb} ${row.policy.name}`} dialog={dialog}>
        {verb}
      </Action>
    ));
  return { title: "Actions", kind: "actions", width: 160, cell };
}

/** A field for each count of a retention. */
export function useKeep(initial: Retention, legend: string) {
  const texts = useField(Object.fromEntries(keptNames(initial).map((name) => [name, String(initial[name])])));
  const countOf = (name: string) => parseCount(texts.value[name]?.trim() || "0");
  const value: Retention = Object.fromEntries(COUNT_NAMES.map((name) => [name, countOf(name) ?? 0]));
  const total = COUNT_NAMES.reduce((sum, name) => sum + (countOf(name) ?? NaN), 0);
  return {
    value,
    option: keptNames(value)
      .map((name) => `${name}=${value[name]}`)
      .join(","),
    problem: !(total >= 1 && total <= KEPT_MAX) && `Keep 1 to ${KEPT_MAX} in all, in whole numbers.`,
    fields: (
      <fieldset className="plain counts">
        <legend>{legend}</legend>
        <Fields>
          {COUNT_NAMES.map((name) => (
            <TextField
              key={name}
              label={COUNTS[name]}
              placeholder="0"
              error={countOf(name) === undefined && "A number"}
              value={texts.value[name] ?? ""}
              onChange={(text) => texts.onChange({ ...texts.value, [name]: text })}
            />
          ))}
        </Fields>
      </fieldset>
    ),
  };
}

function useSchedule(policy: Policy | undefined, keep: Retention) {
  const before = policy?.every_seconds ? exactInterval(policy.every_seconds) : "";
  const [count, unit, at] = [
    useField(before.slice(0, -1) || "1"),
    useField(before.slice(-1)),
    useField(policy?.at ?? ""),
  ];
  // A policy without a zone counts in UTC. Editing it in another zone must not change what it keeps.
  const zone = useField(policy ? (policy.time_zone ?? "UTC") : Intl.DateTimeFormat().resolvedOptions().timeZone);
  const freeze = useField(policy?.freeze ?? false);
  const every = unit.value && count.value.trim() + unit.value;
  const body = {
    every_seconds: parseInterval(every),
    at: at.value.trim().replace(/^\d:/, "0$&") || undefined,
    time_zone: ["", "UTC"].includes(zone.value.trim()) ? undefined : zone.value.trim(),
    freeze: freeze.value || undefined,
  };
  const everyError = every !== "" && !body.every_seconds && "Enter the interval as a whole number.";
  const atError = body.at !== undefined && !TIME_OF_DAY.test(body.at) && "Enter a time such as 02:30.";
  const intervals = Object.entries(UNITS).map(([key, name]) => [key, `Every few ${name}`] as const);
  return {
    body,
    options: {
      every: every || (before && "0"),
      at: body.at ?? (policy?.at ? [""] : undefined),
      "time-zone": body.time_zone ?? (policy?.time_zone ? [""] : undefined),
      freeze: freeze.value,
      "freeze=false": policy?.freeze && !freeze.value,
    },
    problem: everyError || atError || (!every && !rhythmOf(keep) && "Choose how often it runs."),
    fields: (
      <>
        <Fields>
          <SelectField
            label="Runs"
            options={[["", `${rhythmOf(keep) ?? "As often as it keeps"} (automatic)`], ...intervals]}
            {...unit}
          />
          {unit.value && <TextField label={`Interval in ${UNITS[unit.value]}`} error={everyError} {...count} />}
        </Fields>
        <Fields>
          <TextField
            label="Time of day"
            placeholder="00:00"
            hint="Shorter intervals count from it."
            error={atError}
            {...at}
          />
          <TextField
            label="Time zone"
            hint="It also decides where a day ends."
            suggestions={["UTC", ...Intl.supportedValuesOf("timeZone")]}
            {...zone}
          />
        </Fields>
        <Checkbox label="Freeze running guests" {...freeze} />
        {policy && body.time_zone !== (policy.time_zone ?? undefined) && (
          <Notice tone="warn">
            Days, weeks and months will end at another time. Of two kept copies that then share one, the older is
            deleted, in a peer too.
          </Notice>
        )}
      </>
    ),
  };
}

interface Kind {
  /** What the policy makes. */
  things: string;
  /** The retention of a new policy. */
  keep: Retention;
  /** The option and the label of the choice of volumes that it does not name, and whether that is on. */
  others: [option: string, label: string, isOn: boolean | undefined];
}

/** The fields of a new or changed policy, and their values for the API and for the command line. */
export function usePolicyForm(policy: Policy | undefined, { things, others: [option, label, wasOn], ...kind }: Kind) {
  const name = useField(policy?.name ?? "");
  const keep = useKeep(policy?.keep ?? kind.keep, `${things} to keep`);
  const schedule = useSchedule(policy, keep.value);
  const [tags, templates] = [useField(listText(policy?.tags)), useField(listText(policy?.templates))];
  const others = useField(wasOn ?? false);
  const chosen = { tags: parseList(tags.value), templates: parseList(templates.value) };
  const listOption = (now: string[], before: string[] = []) => (now.length || !before.length ? now : [""]);
  return {
    body: { name: name.value, keep: keep.value, ...schedule.body, ...chosen },
    hasOthers: others.value,
    options: {
      keep: keep.option,
      ...schedule.options,
      tag: listOption(chosen.tags, policy?.tags),
      template: listOption(chosen.templates, policy?.templates),
      [option]: others.value,
      [`${option}=false`]: !others.value && wasOn,
    },
    problem: name.value === "" ? "Enter a name." : keep.problem || schedule.problem,
    fields: (
      <>
        {!policy && <TextField label="Name" {...name} />}
        {keep.fields}
        {schedule.fields}
        <Fields>
          <TextField
            label="Volumes with these tags"
            placeholder="class=gold"
            hint="Put a tag that has a comma in double quotes."
            {...tags}
          />
          <TextField label="Volumes of these templates" {...templates} />
        </Fields>
        <Checkbox label={label} {...others} />
      </>
    ),
  };
}
