// Where alerts are sent: mail, Slack and webhooks.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { errorText, listText, parseCount, parseList } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Status, When } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel, Restricted } from "../../ui/layout";
import { nameOf } from "../../ui/states";
import { type Columns, Table } from "../../ui/Table";
import { AlertTabs } from "./shared";

type Channel = Schemas["ChannelInfo"];

const KINDS = { mail: "Mail", slack: "Slack", webhook: "Webhook" };
const SECURITY = [
  ["starttls", "STARTTLS"],
  ["tls", "TLS"],
  ["none", "None"],
] as const;
const SEVERITIES = [
  ["warning", "Warning"],
  ["unknown", "Unknown"],
  ["critical", "Critical"],
  ["super_critical", "Super-critical"],
] as const;

const COLUMNS: Columns<Channel> = [
  { title: "Name", width: 130, cell: ({ name }) => name },
  { title: "Kind", width: 84, cell: ({ kind }) => KINDS[kind] },
  {
    title: "Destination",
    kind: "wrap",
    cell: ({ destination, last_error: error }) => (
      <>
        {destination}
        {error && <p className="muted">{errorText(error)}</p>}
      </>
    ),
  },
  { title: "Lowest severity", width: 120, cell: (channel) => nameOf(channel.min_severity) },
  {
    title: "State",
    width: 100,
    cell: ({ enabled, last_error }) =>
      !enabled ? (
        <Status tone="idle">Disabled</Status>
      ) : last_error ? (
        <Status tone="bad">Failing</Status>
      ) : (
        <Status tone="ok">Enabled</Status>
      ),
  },
  { title: "Last delivery", width: 110, cell: (channel) => <When seconds={channel.last_delivery} /> },
  {
    title: "Actions",
    kind: "actions",
    width: 170,
    cell: (channel) => (
      <>
        <Action needs="admin" label={`Test ${channel.name}`} dialog={<TestChannel channel={channel} />}>
          Test
        </Action>
        <Action needs="admin" label={`Edit ${channel.name}`} dialog={<EditChannel channel={channel} />}>
          Edit
        </Action>
        <Action needs="admin" danger label={`Delete ${channel.name}`} dialog={<DeleteChannel channel={channel} />}>
          Delete
        </Action>
      </>
    ),
  },
];

export function Channels() {
  const create = (
    <Action needs="admin" primary dialog={<EditChannel />}>
      Add channel
    </Action>
  );
  return (
    <Page title="Alerts" actions={create}>
      <AlertTabs />
      <Restricted needs="admin">
        <ChannelList />
      </Restricted>
    </Page>
  );
}

function ChannelList() {
  const channels = useLive(["channels"], ["alerts"], () => everything((page) => api.GET("/channels", page)));
  const empty = (
    <Empty title="No channels">Nobody is told of alerts. A channel sends them by mail, to Slack or to a webhook.</Empty>
  );
  return (
    <Panel>
      <Loaded query={channels}>
        {(rows) => <Table label="Channels" columns={COLUMNS} rows={rows} rowKey={({ name }) => name} empty={empty} />}
      </Loaded>
    </Panel>
  );
}

/** Fields for the destination of a mail channel. The server never returns a secret, so an empty one stays as it is. */
function useMail(channel?: Channel) {
  const [server, port] = [useField(channel?.server ?? ""), useField(String(channel?.port ?? ""))];
  const [from, to] = [useField(channel?.from ?? ""), useField(listText(channel?.to))];
  const [username, password] = [useField(channel?.username ?? ""), useField("")];
  const security = useField<Schemas["MailSecurity"]>(channel?.security ?? "starttls");
  const body = {
    server: server.value.trim(),
    port: parseCount(port.value) ?? (channel ? 0 : undefined),
    security: security.value,
    from: from.value.trim(),
    to: parseList(to.value),
    username: username.value || (channel?.username ? "" : undefined),
    password: password.value || undefined,
  };
  const portError = port.value !== "" && parseCount(port.value) === undefined && "Enter the port as a number.";
  return {
    body,
    options: {
      ...body,
      username: body.username === "" ? [""] : body.username,
      password: undefined,
      "password-file": body.password && "FILE",
    },
    problem:
      (!body.server && "Enter the mail server.") ||
      portError ||
      (!body.from && "Enter the sender.") ||
      (body.to.length === 0 && "Enter a recipient."),
    fields: (
      <>
        <Fields>
          <TextField label="SMTP server" {...server} />
          <TextField label="Port" placeholder="Default" error={portError} {...port} />
          <SelectField label="Encryption" options={SECURITY} {...security} />
        </Fields>
        <Fields>
          <TextField label="Sender" {...from} />
          <TextField label="Recipients" placeholder="Separated by commas" {...to} />
        </Fields>
        <Fields>
          <TextField label="SMTP user" placeholder="None" {...username} />
          <TextField
            label="SMTP password"
            type="password"
            autoComplete="new-password"
            placeholder={channel?.has_credentials ? "Unchanged" : "None"}
            {...password}
          />
        </Fields>
      </>
    ),
  };
}

/** Fields for the destination of a Slack channel or a webhook. */
function useHook(kind: Channel["kind"], channel?: Channel) {
  const [url, token] = [useField(""), useField("")];
  const body = { url: url.value.trim() || undefined, token: (kind === "webhook" && token.value) || undefined };
  return {
    body,
    options: { url: body.url, "token-file": body.token && "FILE" },
    problem: !channel && !body.url && "Enter the URL.",
    fields: (
      <>
        <TextField
          label="URL"
          placeholder={channel ? "Unchanged" : "https://"}
          hint="It is kept secret and is not shown again"
          {...url}
        />
        {kind === "webhook" && (
          <TextField
            label="Bearer token"
            type="password"
            autoComplete="new-password"
            placeholder={channel?.has_credentials ? "Unchanged" : "None"}
            {...token}
          />
        )}
      </>
    ),
  };
}

const seenChannel = (channel: Channel) =>
  seenAt("/channels", channel, "name", "destination", "enabled", "min_severity", "from", "to", "security", "username");

function EditChannel({ channel }: { channel?: Channel }) {
  const nameField = useField(channel?.name ?? "");
  const kind = useField<Channel["kind"]>(channel?.kind ?? "mail");
  const severity = useField<Channel["min_severity"]>(channel?.min_severity ?? "warning");
  const enabled = useField(channel?.enabled ?? true);
  const [mail, hook] = [useMail(channel), useHook(kind.value, channel)];
  const destination = kind.value === "mail" ? mail : hook;
  const name = nameField.value;
  const options = { ...destination.options, "min-severity": severity.value.replace("_", "-") };
  const body = { ...destination.body, min_severity: severity.value, enabled: enabled.value };
  const isToggled = channel !== undefined && enabled.value !== channel.enabled;
  return (
    <ActionDialog
      title={channel ? `Edit channel ${name}` : "Add a channel"}
      submit={channel ? "Save" : "Add"}
      blocked={name === "" ? "Enter a name." : destination.problem}
      command={
        channel
          ? cairn("alert channel set", [name], { ...options, enabled: isToggled && String(enabled.value) })
          : cairn("alert channel create", [name || "NAME", kind.value], options)
      }
      seen={channel && seenChannel(channel)}
      edits={channel && body}
      run={async (headers) => {
        if (channel) await call(api.PATCH("/channels/{name}", { params: { path: { name } }, body, headers }));
        else await call(api.POST("/channels", { body: { name, kind: kind.value, ...body } }));
        return `Saved channel ${name}.`;
      }}
    >
      <Fields>
        {!channel && <TextField label="Name" {...nameField} />}
        {!channel && (
          <SelectField label="Kind" options={Object.entries(KINDS) as [Channel["kind"], string][]} {...kind} />
        )}
        <SelectField label="Lowest severity" options={SEVERITIES} {...severity} />
      </Fields>
      {destination.fields}
      {channel && <Checkbox label="Send alerts to this channel" {...enabled} />}
    </ActionDialog>
  );
}

function TestChannel({ channel: { name, destination } }: { channel: Channel }) {
  return (
    <ActionDialog
      title={`Test channel ${name}`}
      submit="Send"
      command={cairn("alert channel test", [name])}
      run={async () => {
        const { delivered, error } = await call(api.POST("/channels/{name}/test", { params: { path: { name } } }));
        if (!delivered) throw new Error(`The message was not delivered: ${error}`);
        return `Delivered a test message to ${name}.`;
      }}
    >
      <p>This sends a test message to {destination}.</p>
    </ActionDialog>
  );
}

function DeleteChannel({ channel }: { channel: Channel }) {
  const { name, destination } = channel;
  return (
    <ActionDialog
      title={`Delete channel ${name}`}
      submit="Delete"
      loses={`Alerts are no longer sent to ${destination}. The channel’s settings and credentials are erased.`}
      command={cairn("alert channel delete", [name])}
      seen={seenChannel(channel)}
      run={async (headers) => {
        await call(api.DELETE("/channels/{name}", { params: { path: { name } }, headers }));
        return `Deleted channel ${name}.`;
      }}
    />
  );
}
