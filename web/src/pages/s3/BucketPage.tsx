// The frame of a bucket's pages.

import type { ReactNode } from "react";
import { api, call, useLive } from "../../api/client";
import { useMay } from "../../api/session";
import { bytes, plural } from "../../lib/format";
import { Notice } from "../../ui/display";
import { Page, Restricted, Tabs, dataOf } from "../../ui/layout";
import { POLLED, bucketUrl, exposureOf, useSettings } from "./shared";

export const inBucket = (name: string) => ({ params: { path: { name } } });

export function useBucket(name: string) {
  return dataOf(useLive(["s3", "bucket", name], [], () => call(api.GET("/s3/buckets/{name}", inBucket(name))), POLLED));
}

export function BucketPage({ name, actions, children }: { name: string; actions?: ReactNode; children: ReactNode }) {
  const [bucket, isAdmin] = [useBucket(name), useMay("admin")];
  const { data: settings } = useSettings(name, { ...POLLED, enabled: isAdmin });
  const exposure = settings && exposureOf(settings);
  const status = bucket && (
    <span className="muted">
      {plural(bucket.usage.objects, bucket.versioning === "off" ? "object" : "object version")},{" "}
      {bytes(bucket.usage.bytes)}, owned by {bucket.owner}
    </span>
  );
  return (
    <Page title={name} parent={["Buckets", "/s3/buckets"]} status={status} actions={actions}>
      <Restricted needs="admin">
        <Tabs
          label="Bucket"
          tabs={{ [bucketUrl(name)]: "Objects", [`${bucketUrl(name)}/settings`]: "Bucket settings" }}
        />
        {exposure && (
          <Notice tone={settings?.anyone_can_write ? "bad" : "warn"}>
            <strong>This bucket is public.</strong> {exposure}, without a key, in all or part of it.
          </Notice>
        )}
        {children}
      </Restricted>
    </Page>
  );
}
