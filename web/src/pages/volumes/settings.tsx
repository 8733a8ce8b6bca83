// The settings that volumes and templates share: their fields, their request body and their command-line form.

import type { Schemas } from "../../api/client";
import {
  bandwidth,
  bytes as size,
  count,
  exactSize,
  parseCount,
  parseList,
  parseQuota,
  parseRate,
} from "../../lib/format";
import { Fields, SelectField, TextField, useField } from "../../ui/fields";
import { type Qos, describeQos, useQos } from "./qos";

export interface Settings {
  replicas?: string | null;
  encoding?: string | null;
  compression?: string | null;
  failure_domain?: string | null;
  tier?: number | null;
  iops_limit?: number | null;
  bandwidth_limit?: number | null;
  qos?: Qos;
}

const DOMAINS = ["disk", "host", "rack", "row", "room", "site"];
export const COMPRESSIONS = [
  ["none", "Off"],
  ["zstd", "zstd"],
] as const;
const TIERS = ["0", "1", "2", "3"];
export const SIZE_FORM = "Enter a size such as 512M, 10G or 1.5T.";
const BLOCK_SIZE = 4096;

/** A volume's size from text, rounded up to whole blocks; undefined unless it is a positive size. */
export function parseVolumeSize(text: string): number | undefined {
  const parsed = parseQuota(text);
  return parsed ? Math.ceil(parsed / BLOCK_SIZE) * BLOCK_SIZE : undefined;
}

/** The fields of the API that `placementFields` and `limitFields` show. */
export const PLACEMENT = ["replicas", "encoding", "compression", "failure_domain", "tier", "qos"] as const;
export const LIMITS = ["iops_limit", "bandwidth_limit", "qos"] as const;

/**
 * Fields for settings that start at `initial`. `changes` has only what differs from that. `blank` says what an empty
 * field means, if not the default.
 */
export function useSettings(initial: Settings = {}, blank?: string) {
  // One field takes both, because either replaces the other.
  const replicas = useField(initial.encoding ?? initial.replicas ?? "");
  const compression = useField(initial.compression ?? "");
  const domain = useField(initial.failure_domain ?? "");
  const tier = useField(String(initial.tier ?? ""));
  const iops = useField(initial.iops_limit ? String(initial.iops_limit) : "");
  const bytes = useField(initial.bandwidth_limit ? exactSize(initial.bandwidth_limit) : "");
  const qos = useQos(initial.qos, blank);

  // A limit that is cleared becomes 0, which removes it.
  const limit = (text: string, parse: typeof parseCount, before?: number | null) =>
    text.trim() === "" ? (before ? 0 : undefined) : parse(text);
  const ifChanged = <T,>(value: T, before: T | null) => (value === before ? undefined : value);
  const scheme = ifChanged(replicas.value.trim() || undefined, initial.encoding ?? initial.replicas);
  const changes = {
    replicas: scheme?.includes("+") ? undefined : scheme,
    encoding: scheme?.includes("+") ? scheme : undefined,
    compression: ifChanged(compression.value || undefined, initial.compression),
    failure_domain: ifChanged(domain.value || undefined, initial.failure_domain),
    tier: ifChanged(parseCount(tier.value), initial.tier),
    iops_limit: ifChanged(limit(iops.value, parseCount, initial.iops_limit), initial.iops_limit),
    bandwidth_limit: ifChanged(limit(bytes.value, parseRate, initial.bandwidth_limit), initial.bandwidth_limit),
    qos: qos.changes,
  };
  const options = {
    replicas: changes.replicas,
    encoding: changes.encoding,
    compression: changes.compression,
    "failure-domain": changes.failure_domain,
    tier: changes.tier,
    "iops-limit": changes.iops_limit,
    "bandwidth-limit": changes.bandwidth_limit === undefined ? undefined : exactSize(changes.bandwidth_limit),
  };
  const errors = {
    replicas: !/^(\d+([:+]\d+)?)?$/.test(replicas.value.trim()) && "Enter replicas as 3 or 3:2, or an encoding as 3+2.",
    iops: iops.value.trim() !== "" && parseCount(iops.value) === undefined && "Enter the IOPS limit as a whole number.",
    bytes:
      bytes.value.trim() !== "" && parseRate(bytes.value) === undefined && "Enter the bandwidth in bytes, as in 200M.",
  };
  const isEmptied = replicas.value.trim() === "" && Boolean(initial.encoding ?? initial.replicas);
  const orDefault = (values: readonly (string | readonly [string, string])[], before: unknown) =>
    before == null ? [["", blank ?? "Default"] as const, ...values] : values;
  return {
    changes,
    /** As options of `volume create`. */
    options: { ...options, qos: qos.pairs },
    /** As operands of `volume set` and the template commands. */
    pairs: Object.entries(options)
      .flatMap(([key, value]) => (value === undefined ? [] : `${key}=${value}`))
      .concat(qos.pairs),
    problem:
      (isEmptied && "Enter the replicas. They cannot go back to the default.") ||
      errors.replicas ||
      errors.iops ||
      errors.bytes ||
      qos.problem,
    placementFields: (
      <>
        <Fields>
          <TextField
            label="Replicas"
            placeholder={blank ?? "Default"}
            hint="3, 3:2 with a minimum, or 3+2 for erasure coding"
            error={errors.replicas}
            {...replicas}
          />
          <SelectField label="Failure domain" options={orDefault(DOMAINS, initial.failure_domain)} {...domain} />
          <SelectField label="Tier" options={orDefault(TIERS, initial.tier)} {...tier} />
          <SelectField label="Compression" options={orDefault(COMPRESSIONS, initial.compression)} {...compression} />
        </Fields>
        {qos.placementFields}
      </>
    ),
    limitFields: (
      <>
        <Fields>
          <TextField
            label="IOPS limit"
            placeholder={blank ?? "No limit"}
            hint="Operations per second"
            error={errors.iops}
            {...iops}
          />
          <TextField
            label="Bandwidth limit"
            placeholder={blank ?? "No limit"}
            hint="Bytes per second, such as 200M"
            error={errors.bytes}
            {...bytes}
          />
        </Fields>
        {qos.limitFields}
      </>
    ),
  };
}

/** The present time in UTC, as a part of a snapshot's name. */
export function timeStamp(): string {
  return new Date().toISOString().slice(0, 19).replace("T", "-").replaceAll(":", "");
}

export function describeLimits({ iops_limit: iops, bandwidth_limit: bytes, qos }: Settings): string {
  return [iops && `${count(iops)} IOPS`, bytes && bandwidth(bytes), ...describeQos(qos)].filter(Boolean).join(", ");
}

export function describeCompressed({ before_bytes: before, after_bytes: after }: Schemas["Compressed"]): string {
  return `${size(before)} to ${size(after)} (${(before / after).toFixed(2)} times)`;
}

export function tagText([key, value]: [string, string]): string {
  return value === "" ? key : `${key}=${value}`;
}

/** `KEY[=VALUE]` as its key and value. */
export function splitTag(text: string): [string, string] {
  const [key = "", ...value] = text.split("=");
  return [key.trim(), value.join("=").trim()];
}

/** Tags from `env=prod, backup`. */
export function parseTags(text: string): Record<string, string> {
  return Object.fromEntries(parseList(text).map(splitTag));
}
