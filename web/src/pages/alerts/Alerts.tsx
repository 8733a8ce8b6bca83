// Active alerts, and the rules that raise them.

import { type Schemas, api, call } from "../../api/client";
import { useAlerts } from "../../api/queries";
import { cairn } from "../../lib/command";
import { duration, sentence } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Badge, None, When } from "../../ui/display";
import { Finding, Prose } from "../../ui/Findings";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { State, nameOf } from "../../ui/states";
import { type Columns, Table } from "../../ui/Table";
import { AlertTabs, CreateSilence, useRules } from "./shared";

type Alert = Schemas["ActiveAlert"];

export function Alerts() {
  const empty = <Empty title="No active alerts">Alerts appear here as soon as a rule finds a problem.</Empty>;
  return (
    <Page title="Alerts">
      <AlertTabs />
      <Panel>
        <Loaded query={useAlerts()}>
          {(alerts) =>
            alerts.length === 0 ? (
              empty
            ) : (
              <ul className="list">
                {byUrgency(alerts).map((alert) => (
                  <Item key={alert.id} alert={alert} />
                ))}
              </ul>
            )
          }
        </Loaded>
      </Panel>
    </Page>
  );
}

const URGENCY = ["super_critical", "critical", "unknown", "warning", "ok"];

/** Silenced alerts last, the others by severity and then newest first. */
export function byUrgency(alerts: Alert[]): Alert[] {
  const rank = ({ severity, silenced }: Alert) => URGENCY.indexOf(severity) + (silenced ? URGENCY.length : 0);
  return alerts.toSorted((a, b) => rank(a) - rank(b) || b.since - a.since);
}

function Item({ alert }: { alert: Alert }) {
  return (
    <li className="alert">
      <State state={alert.severity} />
      <div className="stack tight">
        <div>
          <strong>
            <Prose text={alert.summary} />
          </strong>
          <span className="aside">
            {alert.rule} · <When seconds={alert.since} />
          </span>
        </div>
        <Finding finding={alert.explanation} folded />
        {/^(drive|service) /.test(alert.subject) && (
          <div>
            <Action needs="operator" label={`Forget ${alert.subject}`} dialog={<Forget alert={alert} />}>
              Forget
            </Action>
          </div>
        )}
      </div>
      {alert.silenced ? (
        <Badge>Silenced</Badge>
      ) : (
        <Action
          needs="operator"
          label={`Silence ${alert.rule} of ${alert.subject}`}
          dialog={<CreateSilence alert={alert} />}
        >
          Silence
        </Action>
      )}
    </li>
  );
}

function Forget({ alert: { id, subject } }: { alert: Alert }) {
  return (
    <ActionDialog
      title={`Forget the ${subject}`}
      submit="Forget"
      command={cairn("alert forget", [id])}
      run={async () => {
        await call(api.POST("/alerts/{id}/forget", { params: { path: { id } } }));
        return `Forgot the ${subject}.`;
      }}
    >
      <p>Do this if it is gone for good. Its alerts end, and it is watched again if it returns.</p>
    </ActionDialog>
  );
}

const RULE_COLUMNS: Columns<Schemas["RuleInfo"]> = [
  { title: "Rule", width: 220, cell: ({ name }) => <code>{name}</code> },
  { title: "Condition", kind: "wrap", cell: ({ description }) => <Prose text={sentence(description)} /> },
  {
    title: "Severity",
    width: 190,
    cell: ({ severities }) => severities.map(nameOf).join(", "),
  },
  {
    title: "Raised after",
    width: 110,
    kind: "number",
    cell: (rule) => (rule.hold_seconds ? duration(rule.hold_seconds) : <None>At once</None>),
  },
];

export function Catalogue() {
  return (
    <Page title="Alerts">
      <AlertTabs />
      <Panel>
        <Loaded query={useRules()}>
          {(rows) => (
            <Table label="Rules" columns={RULE_COLUMNS} rows={rows} rowKey={({ name }) => name} empty={null} />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}
