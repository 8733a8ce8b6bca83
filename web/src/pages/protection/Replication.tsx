// Replication to and from peers, and disaster recovery.

import { useQuery } from "@tanstack/react-query";
import { Link } from "wouter";
import { type Schemas, api, call, everything, live } from "../../api/client";
import { volumeUrl } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { capitalize, duration, errorText, parseRate, withWarnings } from "../../lib/format";
import { Action, ActionDialog, reportWarnings } from "../../ui/dialogs";
import { None, Status, type Tone } from "../../ui/display";
import { Fields, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { Groups } from "./Groups";
import { Mirrors } from "./Mirrors";
import { Failback, Failover, Test } from "./recovery";
import { POLLED, PeerField, ProtectionTabs, Transfer, parseInterval, usePeerField, withNotes } from "./shared";

type Row = Schemas["Replication"];
type Rule = Schemas["ReplicationRule"];

const TONES: Record<string, Tone> = { ok: "ok", initial: "busy", switching: "busy", failing: "warn", stopped: "idle" };

const COLUMNS: Columns<Row> = [
  { title: "Volume", cell: (row) => <Link href={volumeUrl(row.volume_id)}>{row.volume}</Link> },
  { title: "VM", width: 90, cell: ({ group }) => group ?? <None /> },
  { title: "Direction", cell: ({ role, peer }) => (role === "primary" ? `To ${peer}` : `From ${peer}`) },
  {
    title: "State",
    kind: "wrap",
    cell: ({ state, error, transfer }) => (
      <>
        <Status tone={TONES[state] ?? "bad"}>{state === "ok" ? "OK" : capitalize(state)}</Status>
        {transfer && <Transfer transfer={transfer} />}
        {error && <p className="muted">{errorText(error)}</p>}
      </>
    ),
  },
  {
    title: "Every",
    width: 80,
    cell: ({ schedule }) => (schedule.every_seconds ? duration(schedule.every_seconds) : <None />),
  },
  { title: "Keep", width: 64, cell: ({ schedule }) => schedule.keep || <None /> },
  { title: "Age", width: 80, cell: (row) => (row.age_seconds == null ? <None /> : duration(row.age_seconds)) },
  {
    title: "Actions",
    kind: "actions",
    width: 290,
    cell: (row) => (
      <>
        {row.role === "replica" ? (
          <Action needs="operator" label={`Test ${row.volume}`} dialog={<Test row={row} />}>
            Test
          </Action>
        ) : (
          <Action needs="operator" danger label={`End the replication of ${row.volume}`} dialog={<End row={row} />}>
            End
          </Action>
        )}
        <Action needs="operator" label={`Fail over ${row.volume}`} dialog={<Failover row={row} />}>
          Fail over
        </Action>
        <Action needs="operator" label={`Fail back ${row.volume}`} dialog={<Failback row={row} />}>
          Fail back
        </Action>
      </>
    ),
  },
];

export function Replication() {
  const read = () => everything((page) => api.GET("/replications", page));
  const create = (
    <Action needs="operator" primary dialog={<Create />}>
      Replicate
    </Action>
  );
  const empty = <Empty title="No replicas">Replication keeps a recent copy of a volume in a peer.</Empty>;
  const rowKey = (row: Row) => `${row.volume_id} ${row.peer}`;
  return (
    <Page title="Data protection" actions={create}>
      <ProtectionTabs />
      <Groups />
      <Panel title="Asynchronous replication">
        <Loaded query={useQuery(live(["replications"], [], read, POLLED))}>
          {(rows) => <Table label="Replications" columns={COLUMNS} rows={rows} rowKey={rowKey} empty={empty} />}
        </Loaded>
      </Panel>
      <Rules />
      <Mirrors />
    </Page>
  );
}

const RULE_COLUMNS: Columns<Rule> = [
  { title: "Tag", cell: ({ tag }) => tag },
  { title: "To", cell: ({ peer }) => peer },
  {
    title: "Every",
    width: 80,
    cell: ({ schedule }) => (schedule.every_seconds ? duration(schedule.every_seconds) : <None />),
  },
  {
    title: "Actions",
    kind: "actions",
    width: 80,
    cell: (rule) => (
      <Action
        needs="operator"
        danger
        label={`End the rule for ${rule.tag} to ${rule.peer}`}
        dialog={<EndRule rule={rule} />}
      >
        End
      </Action>
    ),
  },
];

function Rules() {
  const read = () => everything((page) => api.GET("/replications/rules", page));
  const rules = useQuery(live(["replication-rules"], [], read, POLLED)).data ?? [];
  const rowKey = ({ tag, peer }: Rule) => `${tag} ${peer}`;
  return (
    rules.length > 0 && (
      <Panel title="Replication by tag">
        <Table label="Rules" columns={RULE_COLUMNS} rows={rules} rowKey={rowKey} empty={null} />
      </Panel>
    )
  );
}

function EndRule({ rule }: { rule: Rule }) {
  const query = { tag: rule.tag, to: rule.peer };
  return (
    <ActionDialog
      title={`End the replication of every volume with the tag ${rule.tag}`}
      submit="End"
      loses={`${rule.peer} gets no more recovery points. It keeps those that it has.`}
      command={cairn("replication delete", [], query)}
      seen={seenAt("/replications/rules", rule, "tag", "peer")}
      run={async (headers) =>
        withNotes("Ended the replication.", await call(api.DELETE("/replications", { params: { query }, headers })))
      }
    />
  );
}

function Create() {
  const volume = useField("");
  const tag = useField("");
  const peer = usePeerField();
  const every = useField("");
  const keep = useField("");
  const limit = useField("");
  const [seconds, bandwidth] = [parseInterval(every.value), limit.value ? parseRate(limit.value) : undefined];
  const options = {
    tag: tag.value,
    to: peer.value,
    every: every.value,
    keep: keep.value,
    "bandwidth-limit": limit.value,
  };
  return (
    <ActionDialog
      title="Replicate to a peer"
      submit="Replicate"
      blocked={
        (!peer.value && "Add a peer first.") ||
        (!volume.value === !tag.value && "Enter either a volume or a tag.") ||
        (every.value && !seconds && "Correct the interval.") ||
        (!/^([1-9]\d*)?$/.test(keep.value) && "Correct the number of recovery points.") ||
        (limit.value && bandwidth === undefined && "Correct the limit.")
      }
      command={cairn("replication create", volume.value ? [volume.value] : [], options)}
      run={async (_, query) => {
        const subject = volume.value ? { volume: volume.value } : { tag: tag.value };
        const body = {
          ...subject,
          to: peer.value,
          every_seconds: seconds,
          keep: Number(keep.value) || undefined,
          bandwidth_limit: bandwidth,
        };
        const created = await call(api.POST("/replications", { params: { query }, body }));
        if (created.length === 0) {
          const warning = `No volume has the tag ${tag.value}. The rule replicates those that get it later.`;
          return reportWarnings("Nothing is replicated yet", [warning]);
        }
        const warnings = created.flatMap((it) => it.warnings ?? []);
        return withWarnings(`Started the replication to ${peer.value}.`, { warnings });
      }}
    >
      <Fields>
        <TextField label="Volume" {...volume} />
        <TextField label="Or every volume with this tag" placeholder="vm=web" {...tag} />
      </Fields>
      <PeerField {...peer} />
      <Fields>
        <TextField label="Interval" hint="From 10s. The default is 15m." {...every} />
        <TextField label="Recovery points to keep" hint="The default is 4." {...keep} />
      </Fields>
      <TextField label="Bandwidth limit" hint="Bytes per second for each volume, such as 10M." {...limit} />
      <p className="muted">If the replication exists, an empty field keeps its setting.</p>
    </ActionDialog>
  );
}

function End({ row }: { row: Row }) {
  const subject = row.tag ? `every volume with the tag ${row.tag}` : row.volume;
  return (
    <ActionDialog
      title={`End the replication of ${subject}`}
      submit="End"
      loses={`${row.peer} gets no more recovery points. It keeps those that it has.`}
      command={cairn("replication delete", row.tag ? [] : [row.volume], { tag: row.tag, to: row.peer })}
      seen={seenAt("/replications", row, "volume_id", "volume", "peer", "role", "tag")}
      run={async (headers) => {
        const query = { ...(row.tag ? { tag: row.tag } : { volume: String(row.volume_id) }), to: row.peer };
        const ended = await call(api.DELETE("/replications", { params: { query }, headers }));
        return withNotes("Ended the replication.", ended);
      }}
    />
  );
}
