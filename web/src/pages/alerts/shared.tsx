// What the alert pages share: their tabs, the rules, and the dialog that creates a silence.

import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { cairn } from "../../lib/command";
import { ActionDialog } from "../../ui/dialogs";
import { Notice } from "../../ui/display";
import { Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Tabs } from "../../ui/layout";

export function AlertTabs() {
  const tabs = {
    "/alerts": "Active",
    "/alerts/silences": "Silences",
    "/alerts/channels": "Channels",
    "/alerts/rules": "Rules",
  };
  return <Tabs label="Alerts" tabs={tabs} />;
}

export function useRules() {
  return useLive(["rules"], [], () => everything((page) => api.GET("/alerts/catalogue", page)));
}

const HOUR = 3600;
const DURATIONS = {
  "1h": HOUR,
  "4h": 4 * HOUR,
  "12h": 12 * HOUR,
  "1d": 24 * HOUR,
  "7d": 168 * HOUR,
  "30d": 720 * HOUR,
};
type Duration = keyof typeof DURATIONS;

export function CreateSilence({ alert }: { alert?: Schemas["ActiveAlert"] }) {
  const [rule, subject, host, comment] = [
    useField(alert?.rule ?? ""),
    useField(alert?.subject ?? ""),
    useField(""),
    useField(""),
  ];
  const time = useField<Duration>("4h");
  const rules = useRules().data?.map(({ name }) => name) ?? (alert ? [alert.rule] : []);
  const match = {
    rule: rule.value || undefined,
    subject: subject.value.trim() || undefined,
    host: host.value.trim() || undefined,
  };
  const all = Object.values(match).every((value) => value === undefined);
  return (
    <ActionDialog
      title="Silence alerts"
      submit="Silence"
      command={cairn("silence create", match.rule ? [match.rule] : [], {
        subject: match.subject,
        host: match.host,
        all,
        for: time.value,
        comment: comment.value,
      })}
      run={async () => {
        const body = { ...match, all, duration_seconds: DURATIONS[time.value], comment: comment.value };
        await call(api.POST("/silences", { body }));
        return `Silenced for ${time.value}.`;
      }}
    >
      <p>Matching alerts stay in the list, but no channel is told of them.</p>
      <Fields>
        <SelectField label="Rule" options={[["", "Any rule"], ...rules]} {...rule} />
        <SelectField label="Duration" options={Object.keys(DURATIONS) as Duration[]} {...time} />
      </Fields>
      <Fields>
        <TextField label="Subject" placeholder="Any subject" hint="Such as CS#1025" {...subject} />
        <TextField label="Host" placeholder="Any host" {...host} />
      </Fields>
      <TextField label="Comment" placeholder="Why, for your colleagues" {...comment} />
      {all && <Notice tone="warn">This silences every alert of the cluster.</Notice>}
    </ActionDialog>
  );
}
