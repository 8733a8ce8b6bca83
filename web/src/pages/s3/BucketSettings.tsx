// The settings of a bucket.

import { useId } from "react";
import { api, call } from "../../api/client";
import { cairn } from "../../lib/command";
import { capitalize } from "../../lib/format";
import { Button } from "../../ui/Button";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Badge, Status } from "../../ui/display";
import { useField } from "../../ui/fields";
import { Empty, Loaded, Panel } from "../../ui/layout";
import { BucketPage, inBucket } from "./BucketPage";
import { FeedsPanel } from "./Feeds";
import { Lifecycle } from "./Lifecycle";
import { Encryption, ObjectLock, PublicAccess } from "./protection";
import { POLLED, type Settings, exposureOf, seenSettings, useSettings } from "./shared";
import { Website } from "./Website";

interface Props {
  name: string;
  settings: Settings;
}

const VERSIONING = {
  off: "An object that is replaced or deleted is lost.",
  enabled: "An object that is replaced or deleted stays as an old version, and takes space.",
  suspended: "The existing versions stay. An object that is written now is lost when it is replaced or deleted.",
};

export function BucketSettings({ name }: { name: string }) {
  return (
    <BucketPage name={name}>
      <Panels name={name} />
    </BucketPage>
  );
}

function Panels({ name }: { name: string }) {
  return (
    <Loaded query={useSettings(name, { ...POLLED, enabled: true })}>
      {(settings) => (
        <>
          <Versioning name={name} settings={settings} />
          <ObjectLock name={name} settings={settings} />
          <Encryption name={name} settings={settings} />
          <PublicAccess name={name} settings={settings} />
          <Website name={name} settings={settings} />
          <Lifecycle name={name} settings={settings} />
          <FeedsPanel bucket={name} />
          <Policy name={name} settings={settings} />
        </>
      )}
    </Loaded>
  );
}

function Versioning({ name, settings: { versioning, object_lock } }: Props) {
  const enabled = versioning !== "enabled";
  const [verb, state] = enabled ? (["Enable", "enabled"] as const) : (["Suspend", "suspended"] as const);
  const dialog = (
    <ActionDialog
      title={`${verb} versioning of ${name}`}
      submit={verb}
      command={cairn("s3 bucket set-versioning", [name, state])}
      run={async () => {
        await call(api.PUT("/s3/buckets/{name}/versioning", { ...inBucket(name), body: { enabled } }));
        return `Versioning of ${name} is ${state}.`;
      }}
    >
      <p>{VERSIONING[state]}</p>
    </ActionDialog>
  );
  const action = (
    <Action needs="admin" blocked={object_lock && "Object lock needs versioning."} dialog={dialog}>
      {verb} versioning
    </Action>
  );
  return (
    <Panel title="Versioning" aside={action}>
      <p className="body">
        <Status tone={enabled ? "idle" : "ok"}>{capitalize(versioning)}.</Status> {VERSIONING[versioning]}
      </p>
    </Panel>
  );
}

/** A policy on one line is indented. Any other stays as its author wrote it. */
function readable(policy: string): string {
  return policy.includes("\n") ? policy : JSON.stringify(JSON.parse(policy), null, 2);
}

function Policy({ name, settings }: Props) {
  const { policy, policy_is_public } = settings;
  const remove = (
    <ActionDialog
      title={`Remove the policy of ${name}`}
      submit="Remove"
      loses="What it allows and what it denies ends at once. Ownership and access control lists then decide."
      command={cairn("s3 bucket set-policy", [name], { remove: true })}
      seen={seenSettings(name, settings, "policy")}
      run={async (headers) => {
        await call(api.DELETE("/s3/buckets/{name}/policy", { ...inBucket(name), headers }));
        return `Removed the policy of ${name}.`;
      }}
    />
  );
  const actions = (
    <>
      {policy_is_public && <Badge tone="warn">Public</Badge>}
      <Action needs="admin" dialog={<EditPolicy name={name} settings={settings} />}>
        Edit policy
      </Action>
      {policy && (
        <Action needs="admin" danger dialog={remove}>
          Remove policy
        </Action>
      )}
    </>
  );
  return (
    <Panel title="Policy" aside={actions}>
      {policy ? (
        <pre className="body document">{readable(policy)}</pre>
      ) : (
        <Empty title="No policy">A policy gives other S3 users, or everyone, access to the bucket.</Empty>
      )}
    </Panel>
  );
}

function syntaxError(text: string): string | false {
  try {
    JSON.parse(text);
    return false;
  } catch (error) {
    return (error as Error).message;
  }
}

function EditPolicy({ name, settings }: Props) {
  const { policy } = settings;
  const [id, text] = [useId(), useField(policy ? readable(policy) : "")];
  const error = text.value !== "" && syntaxError(text.value);
  const statement = {
    Effect: "Allow",
    Principal: "*",
    Action: "s3:GetObject",
    Resource: `arn:aws:s3:::${name}/public/*`,
  };
  const example = JSON.stringify({ Version: "2012-10-17", Statement: [statement] }, null, 2);
  return (
    <ActionDialog
      title={`Policy of ${name}`}
      submit="Save"
      blocked={text.value === "" ? "Enter a policy." : error && "Correct the JSON."}
      command={cairn("s3 bucket set-policy", [name, "policy.json"])}
      seen={seenSettings(name, settings, "policy")}
      edits={text.value}
      run={async (headers) => {
        const body = { policy: text.value };
        const saved = await call(api.PUT("/s3/buckets/{name}/policy", { ...inBucket(name), body, headers }));
        const exposure = exposureOf(saved);
        return `Saved the policy of ${name}.${exposure ? ` The bucket is public. ${exposure}.` : ""}`;
      }}
    >
      <div className="field">
        <label htmlFor={id}>Policy as JSON</label>
        <textarea
          id={id}
          className="document"
          rows={14}
          spellCheck={false}
          value={text.value}
          onChange={(event) => text.onChange(event.target.value)}
        />
        {error && <small className="error">{error}</small>}
      </div>
      {text.value === "" && (
        <div>
          <Button onClick={() => text.onChange(example)}>Example: everyone reads the folder public/</Button>
        </div>
      )}
    </ActionDialog>
  );
}
