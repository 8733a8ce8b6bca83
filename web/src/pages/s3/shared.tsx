// What the pages of object storage share: their tabs, their queries and quotas.

import { type Schemas, api, everything, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS } from "../../api/queries";
import { bytes, count, exactSize, parseCount, parseSize } from "../../lib/format";
import { None } from "../../ui/display";
import { Fields, TextField, useField } from "../../ui/fields";
import { Tabs } from "../../ui/layout";
import type { Column } from "../../ui/Table";
import { SIZE_FORM } from "../volumes/settings";

export const TITLE = "Object storage";

/** Buckets, usage and gateways change without an event. */
export const POLLED = { refetchInterval: GAUGE_PERIOD_MS };

type Quota = Schemas["S3Quota"];

export const bucketUrl = (name: string) => `/s3/buckets/${name}`;

export function S3Tabs() {
  return <Tabs label={TITLE} tabs={{ "/s3": "Status", "/s3/buckets": "Buckets", "/s3/users": "S3 users" }} />;
}

export function useS3Users() {
  return useLive(["s3", "users"], [], () => everything((page) => api.GET("/s3/users", page)), POLLED);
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
    title: "Objects",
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
  const maxBytes = size.value.trim() === "" ? 0 : parseSize(size.value);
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
