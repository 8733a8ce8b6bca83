// The fields of a volume's or template's `qos`: fast replicas, and limits beyond the two totals.

import { bandwidth, count, exactSize, parseCount, parseRate } from "../../lib/format";
import { Fields, SelectField, TextField, useField } from "../../ui/fields";

export type Qos = Record<string, number>;

/** The labels of the limits by their keys, in rows of the form. */
const LIMIT_ROWS: Record<string, string>[] = [
  { read_iops_limit: "Read IOPS", write_iops_limit: "Write IOPS" },
  { read_bandwidth_limit: "Read bandwidth", write_bandwidth_limit: "Write bandwidth" },
  { iops_per_gib: "IOPS per GiB", bandwidth_per_gib: "Bandwidth per GiB" },
  { read_iops_per_gib: "Read IOPS per GiB", write_iops_per_gib: "Write IOPS per GiB" },
  { read_bandwidth_per_gib: "Read bandwidth per GiB", write_bandwidth_per_gib: "Write bandwidth per GiB" },
  { burst_iops: "Burst IOPS", burst_bandwidth: "Burst bandwidth", burst_seconds: "Burst seconds" },
];
const LIMITS = LIMIT_ROWS.flatMap((row) => Object.entries(row));

const isRate = (key: string) => key.includes("bandwidth");
const parse = (key: string, text: string) => (isRate(key) ? parseRate(text) : parseCount(text));
const typed = (key: string, value: number) => (isRate(key) ? exactSize(value) : String(value));
const shown = (key: string, value: number) => (isRate(key) ? bandwidth(value) : count(value));

/** As `useSettings`. `changes` is undefined while nothing differs from `initial`. */
export function useQos(initial: Qos = {}, blank?: string) {
  const edits = useField<Record<string, string>>({});
  const bind = (key: string) => {
    const before = initial[key];
    return {
      value: edits.value[key] ?? (before === undefined ? "" : typed(key, before)),
      onChange: (text: string) => edits.onChange({ ...edits.value, [key]: text }),
    };
  };
  const errorOf = (key: string, label: string) => {
    const text = bind(key).value;
    const form = isRate(key) ? "bytes per second, as in 200M" : "a whole number";
    return text.trim() !== "" && parse(key, text) === undefined && `${label} takes ${form}.`;
  };
  const isHybrid = Number(bind("fast_tier").value) > 0;
  const changes: Qos = {};
  for (const [key, text] of Object.entries(edits.value)) {
    if (key === "fast_replicas" && !isHybrid) continue;
    const cleared = key === "fast_replicas" ? 1 : 0;
    const value = text.trim() === "" ? initial[key] && cleared : parse(key, text);
    if (value !== undefined && value !== initial[key]) changes[key] = value;
  }
  const pairs = Object.entries(changes).map(([key, value]) => `${key.replaceAll("_", "-")}=${typed(key, value)}`);
  const countError = isHybrid && errorOf("fast_replicas", "Fast replicas");
  const unset = initial.fast_tier === undefined ? [["", blank ?? "Default"] as const] : [];
  return {
    changes: pairs.length > 0 ? changes : undefined,
    pairs,
    problem: countError || (LIMITS.map(([key, label]) => errorOf(key, label)).find(Boolean) ?? false),
    placementFields: (
      <Fields>
        <SelectField
          label="Fast tier"
          hint="A higher tier for the replicas that serve reads"
          options={[...unset, ["0", "None"], "1", "2", "3"]}
          {...bind("fast_tier")}
        />
        {isHybrid && <TextField label="Fast replicas" placeholder="1" error={countError} {...bind("fast_replicas")} />}
      </Fields>
    ),
    limitFields: (
      <details open={describeQos(initial).length > 0}>
        <summary>Reads and writes, per GiB, burst</summary>
        <div className="stack">
          {LIMIT_ROWS.map((row) => (
            <Fields key={Object.keys(row).join()}>
              {Object.entries(row).map(([key, label]) => (
                <TextField
                  key={key}
                  label={label}
                  placeholder={blank ?? (key === "burst_seconds" ? "60" : "None")}
                  error={errorOf(key, label)}
                  {...bind(key)}
                />
              ))}
            </Fields>
          ))}
        </div>
      </details>
    ),
  };
}

export function describeQos(qos: Qos = {}): string[] {
  return LIMITS.flatMap(([key, label]) => {
    const value = qos[key];
    return value ? `${label} ${shown(key, value)}` : [];
  });
}

/** From keys such as `read_iops`. */
export function describeEffective(limits: Qos = {}): string {
  const describe = ([key, value]: [string, number]) =>
    `${key.replace(/_.*/, "")} ${shown(key, value)}${isRate(key) ? "" : " IOPS"}`;
  return Object.entries(limits).map(describe).join(", ");
}

export function describeFastReplicas(qos: Qos = {}): string | undefined {
  return qos.fast_tier ? `${qos.fast_replicas ?? 1} on tier ${qos.fast_tier}` : undefined;
}
