// The host names under which the gateways serve websites.

import { api, call } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { Action, ActionDialog } from "../../ui/dialogs";
import { TextField, useField } from "../../ui/fields";
import { Empty, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";

function AddHost() {
  const field = useField("");
  const host = field.value.trim();
  return (
    <ActionDialog
      title="Add a website host"
      submit="Add"
      blocked={host === "" && "Enter a host name."}
      command={cairn("s3 set", [], { "add-website-host": host })}
      run={async () => {
        await call(api.PATCH("/s3", { body: { add_website_host: host } }));
        return `The gateways serve websites as ${host}.`;
      }}
    >
      <TextField label="Host" placeholder="*.sites.example.net" {...field} />
      <p>
        A name that starts with <code>*.</code> serves every bucket that is a website. Another name serves the bucket
        with that name. Use a domain that neither the console nor S3 clients use.
      </p>
    </ActionDialog>
  );
}

function RemoveHost({ host, hosts }: { host: string; hosts: string[] }) {
  return (
    <ActionDialog
      title={`Remove ${host}`}
      submit="Remove"
      loses="Visitors no longer reach a website under this name."
      command={cairn("s3 set", [], { "remove-website-host": host })}
      seen={seenAt("/s3", { website_hosts: hosts }, "website_hosts")}
      run={async (headers) => {
        await call(api.PATCH("/s3", { body: { remove_website_host: host }, headers }));
        return `Removed ${host}.`;
      }}
    />
  );
}

const columnsOf = (hosts: string[]): Columns<string> => [
  { title: "Host", cell: (host) => <code>{host}</code> },
  {
    title: "Serves",
    cell: (host) => (host.startsWith("*.") ? "Each bucket, in place of *" : "The bucket of this name"),
  },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: (host) => (
      <Action needs="admin" danger label={`Remove ${host}`} dialog={<RemoveHost host={host} hosts={hosts} />}>
        Remove
      </Action>
    ),
  },
];

export function WebsiteHosts({ hosts }: { hosts: string[] }) {
  const add = (
    <Action needs="admin" dialog={<AddHost />}>
      Add website host
    </Action>
  );
  const empty = <Empty title="No website hosts">Buckets answer as websites only under these names.</Empty>;
  return (
    <Panel title="Website hosts" aside={add}>
      <Table label="Website hosts" columns={columnsOf(hosts)} rows={hosts} rowKey={(host) => host} empty={empty} />
    </Panel>
  );
}
