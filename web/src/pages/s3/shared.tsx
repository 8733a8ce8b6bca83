// What the pages of object storage share: their tabs, their queries and quotas.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { managedCluster } from "../../api/manager";
import { GAUGE_PERIOD_MS } from "../../api/queries";
import { type Seen, route, seenAt } from "../../api/seen";
import { bytes, count, exactSize, listText, parseCount, parseList, parseQuota } from "../../lib/format";
import { None } from "../../ui/display";
import { Fields, TextField, useField } from "../../ui/fields";
import { Tabs } from "../../ui/layout";
import type { Column } from "../../ui/Table";
import { SIZE_FORM } from "../volumes/settings";

export const TITLE = "Object storage";

/** Buckets, usage and gateways change without an event. */
export const POLLED = { refetchInterval: GAUGE_PERIOD_MS };

export const THROUGH_MANAGER =
  managedCluster !== null && "Objects do not pass through a manager. Use the cluster’s console.";

type Quota = Schemas["S3Quota"];
type Tag = Schemas["S3Tag"];
export type Settings = Schemas["S3BucketSettings"];

export const bucketUrl = (name: string) => `/s3/buckets/${name}`;

export function S3Tabs() {
  const tabs = { "/s3": "Status", "/s3/buckets": "Buckets", "/s3/users": "S3 users", "/s3/feeds": "Feeds" };
  return <Tabs label={TITLE} tabs={tabs} />;
}

export function useS3Users() {
  return useLive(["s3", "users"], [], () => everything((page) => api.GET("/s3/users", page)), POLLED);
}

export function useSettings(name: string, options: { enabled: boolean; refetchInterval?: number }) {
  const read = () => call(api.GET("/s3/buckets/{name}/settings", { params: { path: { name } } }));
  return useLive(["s3", "settings", name], [], read, options);
}

export function seenSettings(name: string, settings: Settings, ...names: (keyof Settings)[]): Seen {
  return seenAt(route`/s3/buckets/${name}/settings`, settings, ...names);
}

/** What anyone can do without a key, if anything. */
export function exposureOf(settings: Settings): string | false {
  const actions = [settings.anyone_can_read && "read", settings.anyone_can_write && "write"].filter(Boolean);
  if (actions.length > 0) return `Anyone can ${actions.join(" and ")}`;
  return settings.policy_is_public && !settings.public_access_block.restrict_public_buckets && "Open to anyone";
}

export function encryptionText(encryption: Schemas["S3Encryption"] | null | undefined): string {
  if (!encryption) return "None";
  if (encryption.algorithm === "aws:kms") return `With the master key ${encryption.key ?? "default"}`;
  return encryption.algorithm === "AES256" ? "With the root key of the store" : "With a key of the client";
}

export const pairOf = ({ key, value }: Tag) => `${key}=${value}`;

export function tagsText(tags: Tag[] = []): string {
  return listText(tags.map(pairOf));
}

/** Tags from `a=1, b=2`. A key may have an equals sign itself, so one of `known` stays as it is. */
export function parseTags(text: string, known: Tag[] = []): Tag[] {
  return parseList(text).map((pair) => {
    const [key = "", ...rest] = pair.split("=");
    return known.find((tag) => pairOf(tag) === pair) ?? { key, value: rest.join("=") };
  });
}

function withLimit(used: string, limit: string | false) {
  return (
    <>
      {used}
      {limit && <None> of {limit}</None>}
    </>
  );
}

export const USAGE_COLUMNS: Column<{ usage: Schemas["S3Usage"]; quota: Quota }>[] = [
  {
    title: "Objects, with versions",
    kind: "number",
    width: 170,
    cell: ({ usage, quota }) => withLimit(count(usage.objects), quota.objects != null && count(quota.objects)),
  },
  {
    title: "Size",
    kind: "number",
    width: 160,
    cell: ({ usage, quota }) => withLimit(bytes(usage.bytes), quota.bytes != null && bytes(quota.bytes)),
  },
];

/** The fields of a quota, and what was changed in them for the API and for the command line. Zero removes a limit. */
export function useQuota(before: Quota = {}) {
  const size = useField(before.bytes ? exactSize(before.bytes) : "");
  const objects = useField(before.objects ? String(before.objects) : "");
  const maxBytes = size.value.trim() === "" ? 0 : parseQuota(size.value);
  const maxObjects = objects.value.trim() === "" ? 0 : parseCount(objects.value);
  const sizeError = maxBytes === undefined && SIZE_FORM;
  const objectsError = maxObjects === undefined && "Enter a whole number.";
  const body = {
    max_bytes: maxBytes === (before.bytes ?? 0) ? undefined : maxBytes,
    max_objects: maxObjects === (before.objects ?? 0) ? undefined : maxObjects,
  };
  const problem = sizeError || objectsError;
  return {
    body,
    options: {
      "max-size": body.max_bytes === undefined ? undefined : exactSize(body.max_bytes),
      "max-objects": body.max_objects,
    },
    problem,
    /** Why the quota cannot be saved by itself. */
    blocked: problem || ((body.max_bytes ?? body.max_objects) === undefined && "Nothing is changed yet."),
    fields: (
      <Fields>
        <TextField label="Size limit" placeholder="Unlimited" error={sizeError} {...size} />
        <TextField label="Object limit" placeholder="Unlimited" error={objectsError} {...objects} />
      </Fields>
    ),
  };
}
