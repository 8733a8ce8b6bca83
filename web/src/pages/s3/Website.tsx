// The website of a bucket, with its redirects.

import { type Schemas, api, call } from "../../api/client";
import type { Precondition } from "../../api/seen";
import { cairn, quote } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Facts, Notice } from "../../ui/display";
import { Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { inBucket } from "./BucketPage";
import { type Settings, seenSettings } from "./shared";

type Site = Schemas["S3Website"];
type Rule = Schemas["S3RedirectRule"];

interface Props {
  name: string;
  settings: Settings;
}

function save(name: string, body: Site, headers: Precondition) {
  return call(api.PUT("/s3/buckets/{name}/website", { ...inBucket(name), body, headers }));
}

export function Website(props: Props) {
  const { name, settings } = props;
  const { website, website_hosts: hosts = [] } = settings;
  const remove = (
    <ActionDialog
      title={`Remove the website of ${name}`}
      submit="Remove"
      loses="Its visitors get an error, and its redirects are lost. The objects stay as public as they are."
      command={cairn("s3 bucket set-website", [name], { remove: true })}
      seen={seenSettings(name, settings, "website")}
      run={async (headers) => {
        await call(api.DELETE("/s3/buckets/{name}/website", { ...inBucket(name), headers }));
        return `Removed the website of ${name}.`;
      }}
    />
  );
  const actions = (
    <>
      <Action needs="admin" dialog={<EditWebsite {...props} />}>
        Edit website
      </Action>
      {website?.index_document && (
        <Action needs="admin" dialog={<AddRedirect {...props} />}>
          Add redirect
        </Action>
      )}
      {website && (
        <Action needs="admin" danger dialog={remove}>
          Remove website
        </Action>
      )}
    </>
  );
  if (!website) {
    return (
      <Panel title="Website" aside={actions}>
        <Empty title="No website">A website shows the public objects of the bucket under a host name.</Empty>
      </Panel>
    );
  }
  return (
    <Panel title="Website" aside={actions}>
      <div className="body">
        {hosts.length === 0 && <Notice tone="warn">It has no host name. Add a website host under Status.</Notice>}
        {!website.redirect_to && !settings.anyone_can_read && (
          <Notice tone="warn">It shows only public objects. Allow public access, and add a policy.</Notice>
        )}
        <Facts>
          {{
            Hosts: hosts.join(", ") || undefined,
            "Redirects everything to": website.redirect_to,
            "Index document": website.index_document,
            "Error document": website.error_document,
          }}
        </Facts>
      </div>
      {Boolean(website.rules?.length) && <Redirects {...props} />}
    </Panel>
  );
}

const KINDS: [string, string][] = [
  ["pages", "Shows the objects of the bucket"],
  ["redirect", "Redirects everything to another host"],
];

function EditWebsite({ name, settings }: Props) {
  const old = settings.website;
  const kind = useField(old?.redirect_to ? "redirect" : "pages");
  const index = useField(old?.index_document ?? "index.html");
  const error = useField(old?.error_document ?? "");
  const target = useField(old?.redirect_to ?? "");
  const isRedirect = kind.value === "redirect";
  const body: Site = isRedirect
    ? { redirect_to: target.value.trim() }
    : { index_document: index.value, error_document: error.value || undefined, rules: old?.rules };
  const options = isRedirect
    ? { "redirect-to": body.redirect_to }
    : { index: index.value, error: error.value || "none" };
  const indexError = !/^[^/]+$/.test(index.value) && "Enter a name without a slash.";
  return (
    <ActionDialog
      title={`Website of ${name}`}
      submit="Save"
      blocked={isRedirect ? !body.redirect_to && "Enter a host." : indexError}
      loses={isRedirect && Boolean(old?.rules?.length) && "The present redirects are lost."}
      command={cairn("s3 bucket set-website", [name], options)}
      seen={seenSettings(name, settings, "website")}
      edits={old ? body : undefined}
      run={async (headers) => {
        await save(name, body, headers);
        return `Saved the website of ${name}.`;
      }}
    >
      <SelectField label="The website" options={KINDS} {...kind} />
      {isRedirect ? (
        <TextField label="Host" placeholder="https://www.example.com" {...target} />
      ) : (
        <Fields>
          <TextField label="Index document" hint="Shown for each folder." error={indexError} {...index} />
          <TextField label="Error document" hint="Shown for a missing page." placeholder="404.html" {...error} />
        </Fields>
      )}
    </ActionDialog>
  );
}

/** The properties of a dialog that replaces the rules. */
function replacing({ name, settings }: Props, rules: Rule[], result: string) {
  const json = JSON.stringify(rules, (_, value: unknown) => value ?? undefined);
  return {
    command: `printf %s ${quote(json)} | ${cairn("s3 bucket set-website", [name], { rules: "-" })}`,
    seen: seenSettings(name, settings, "website"),
    run: async (headers: Precondition) => {
      await save(name, { ...settings.website, rules }, headers);
      return result;
    },
  };
}

const sourceOf = ({ prefix, on_error }: Rule) => `/${prefix ?? ""}*${on_error ? `, after error ${on_error}` : ""}`;

function targetOf({ protocol, host, prefix, replace_prefix, replace_key }: Rule): string {
  const origin = protocol ? `${protocol}://${host ?? "this host"}` : (host ?? "");
  return `${origin}/${replace_key ?? `${replace_prefix ?? prefix ?? ""}*`}`;
}

function Redirects(props: Props) {
  const rules = props.settings.website?.rules ?? [];
  const remove = (rule: Rule) => (
    <ActionDialog
      title="Delete the redirect"
      submit="Delete"
      {...replacing(props, rules.toSpliced(rules.indexOf(rule), 1), "Deleted the redirect.")}
    >
      <p>Requests for {sourceOf(rule)} are no longer redirected by it.</p>
    </ActionDialog>
  );
  const columns: Columns<Rule> = [
    { title: "From", kind: "wrap", cell: sourceOf },
    { title: "To", kind: "wrap", cell: targetOf },
    { title: "Status", width: 90, cell: ({ status }) => status ?? 301 },
    {
      title: "Actions",
      kind: "actions",
      width: 90,
      cell: (rule) => (
        <Action needs="admin" danger label={`Delete redirect ${rules.indexOf(rule) + 1}`} dialog={remove(rule)}>
          Delete
        </Action>
      ),
    },
  ];
  return <Table label="Redirects" columns={columns} rows={rules} rowKey={(rule) => rules.indexOf(rule)} empty={null} />;
}

const ERRORS: [string, string][] = [
  ["", "Always"],
  ["404", "If the object is missing"],
  ["403", "If the object is private"],
];
const REPLACED: [string, string][] = [
  ["prefix", "The start of the key"],
  ["key", "The whole key"],
  ["", "Nothing"],
];
const STATUSES: [string, string][] = [
  ["301", "301: permanent"],
  ["302", "302: temporary"],
];

function AddRedirect(props: Props) {
  const prefix = useField("");
  const onError = useField("");
  const target = useField("");
  const replaced = useField("prefix");
  const replacement = useField("");
  const status = useField("301");
  const [, protocol, host] = /^(?:(https?):\/\/)?(.*?)\/*$/.exec(target.value.trim()) ?? [];
  const rule: Rule = {
    prefix: prefix.value || undefined,
    on_error: Number(onError.value) || undefined,
    protocol,
    host: host || undefined,
    replace_prefix: replaced.value === "prefix" ? replacement.value : undefined,
    replace_key: replaced.value === "key" ? replacement.value : undefined,
    status: Number(status.value),
  };
  const isLoop = !rule.host && (replaced.value === "" || replacement.value === prefix.value);
  return (
    <ActionDialog
      title={`Add a redirect to ${props.name}`}
      submit="Add"
      blocked={isLoop && "Enter a host or a replacement."}
      {...replacing(props, [...(props.settings.website?.rules ?? []), rule], "Added the redirect.")}
    >
      <Fields>
        <TextField label="Keys that start with" placeholder="Any key" {...prefix} />
        <SelectField label="When" options={ERRORS} {...onError} />
        <TextField label="To host" placeholder="This host" {...target} />
        <SelectField label="Status" options={STATUSES} {...status} />
        <SelectField label="Replace" options={REPLACED} {...replaced} />
        {replaced.value !== "" && <TextField label="With" {...replacement} />}
      </Fields>
    </ActionDialog>
  );
}
