// Where the audit log is sent.

import { type Schemas, api, call, useLive } from "../api/client";
import { seenAt } from "../api/seen";
import { cairn } from "../lib/command";
import { Action, ActionDialog } from "../ui/dialogs";
import { TextField, useField } from "../ui/fields";

const PERIOD_MS = 5_000;

function SyslogDialog({ status }: { status: Schemas["AuditSyslog"] }) {
  const field = useField(status.destination ?? "");
  const destination = field.value.trim() || "off";
  return (
    <ActionDialog
      title="Send the audit log to syslog"
      submit="Save"
      command={cairn("event syslog", [], { to: destination })}
      edits={destination}
      seen={seenAt("/syslog", status, "destination")}
      run={async (headers) => {
        await call(api.PATCH("/syslog", { body: { destination }, headers }));
        return "The destination of the audit log is saved.";
      }}
    >
      <TextField
        label="Destination"
        placeholder="tcp://logs.example.com:514"
        hint="With tcp:// or udp://, or local for the host of an agent. Leave it empty to send nothing."
        {...field}
      />
    </ActionDialog>
  );
}

export function AuditSyslog() {
  const { data } = useLive(["syslog"], ["events"], () => call(api.GET("/syslog")), { refetchInterval: PERIOD_MS });
  if (!data) return null;
  return (
    <>
      <Action needs="admin" dialog={<SyslogDialog status={data} />}>
        Send to syslog
      </Action>
      {data.destination && <code>{data.destination}</code>}
      {data.error && <span className="failure">{data.error}</span>}
    </>
  );
}
