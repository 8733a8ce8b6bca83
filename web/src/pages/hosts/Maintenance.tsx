// The state of an upgrade and its end, the stop of the cluster, the support bundle, and the backup of the metadata.

import { Link } from "wouter";
import { type Schemas, api, call, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { duration } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { None, Status } from "../../ui/display";
import { Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { MetadataBackupAction, SupportBundleAction } from "./downloads";
import { PowerPanel, RollingAction, RunReport, useMaintenance } from "./Lifecycle";

type Upgrade = Schemas["UpgradeStatus"];
type Member = Schemas["UpgradeMember"];

const nameOf = ({ type, id }: Member) => `${type === "CLIENT" ? "CL" : type}#${id}`;

const COLUMNS: Columns<Member> = [
  { title: "Name", width: 130, cell: nameOf },
  { title: "Release level", width: 130, cell: ({ level }) => level ?? <None>Unreachable</None> },
  { title: "Where", cell: ({ where }) => where },
];

export function Maintenance() {
  const read = () => call(api.GET("/upgrade"));
  const upgrade = useLive(["upgrade"], ["cluster", "servers", "clients"], read, { refetchInterval: GAUGE_PERIOD_MS });
  const runs = useMaintenance().data?.runs;
  const rollout = runs?.find(({ operation }) => operation === "upgrade");
  const move = runs?.find(({ operation }) => operation === "address");
  const actions = upgrade.data && (
    <div className="row">
      <RollingAction />
      <FinalizeAction upgrade={upgrade.data} />
    </div>
  );
  return (
    <Page title="Maintenance">
      <Panel title="Upgrade" aside={actions}>
        <Loaded query={upgrade}>{(data) => <Progress upgrade={data} />}</Loaded>
        {rollout && <RunReport run={rollout} />}
      </Panel>
      <PowerPanel />
      {move && (
        <Panel title="Host address">
          <RunReport run={move} />
        </Panel>
      )}
      <div className="columns">
        <Panel title="Support bundle" aside={<SupportBundleAction />}>
          <p className="body">
            One archive with the state of the cluster, its events, and the logs of each host that runs an agent. An
            administrator can download it.
          </p>
        </Panel>
        <Panel title="Metadata backup" aside={<MetadataBackupAction />}>
          <p className="body">
            The names, attributes and settings of everything in the cluster, at one moment. To have it saved on a
            schedule, add a <Link href="/backups">backup target</Link>.
          </p>
          <LogArchive />
        </Panel>
      </div>
    </Page>
  );
}

function LogArchive() {
  const read = () => call(api.GET("/metadata-archive"));
  const { data } = useLive(["metadata-archive"], ["cluster"], read, { refetchInterval: GAUGE_PERIOD_MS });
  if (!data) return null;
  const words = {
    current: "Current",
    behind: `${duration(data.lag_seconds)} behind`,
    missing: "Not written by any agent",
    off: "Switched off",
    unavailable: "Waits for a chunk server or the end of the upgrade",
  };
  return (
    <p className="body">
      Log archive on the chunk servers: <Status tone={data.state === "current" ? "ok" : "warn"}>{words[data.state]}</Status>
    </p>
  );
}

function Progress({ upgrade: { level, leader_level, ready_level, leader, members } }: { upgrade: Upgrade }) {
  const all = [...(leader ? [leader] : []), ...members];
  const newest = Math.max(leader_level, ...all.map((member) => member.level ?? 0));
  const behind = newest > level ? all.filter((member) => (member.level ?? 0) < newest) : [];
  return (
    <>
      <div className="body stack tight">
        {ready_level ? (
          <>
            <Status tone="warn">Ready to finalize</Status>
            <p>{`Every server and client runs release level ${ready_level}, and the cluster still uses level ${level}.`}</p>
          </>
        ) : newest > level ? (
          <>
            <Status tone="busy">Upgrade in progress</Status>
            <p>
              {`The cluster uses release level ${level}. These do not run level ${newest} yet. Install the package on every host, and begin a rolling upgrade.`}
            </p>
          </>
        ) : (
          <>
            <Status tone="ok">No upgrade in progress</Status>
            <p>{`The cluster uses release level ${level}.`}</p>
          </>
        )}
      </div>
      <Table label="Processes of an earlier release" columns={COLUMNS} rows={behind} rowKey={nameOf} empty={null} />
    </>
  );
}

function FinalizeAction({ upgrade: { level, leader_level, ready_level } }: { upgrade: Upgrade }) {
  const why =
    leader_level > level ? "Some servers or clients run the previous release." : "There is nothing to finalize.";
  const dialog = (
    <ActionDialog
      title="Finalize the upgrade"
      submit="Finalize"
      loses="The previous release cannot be started afterwards, on any host."
      confirmWord="finalize"
      command={cairn("upgrade", [], { finalize: true })}
      seen={seenAt("/upgrade", { level, ready_level }, "level", "ready_level")}
      run={async (headers) => {
        const upgrade = await call(api.POST("/upgrade/finalize", { headers }));
        return `The cluster uses release level ${upgrade.level}.`;
      }}
    >
      <p>{`This enables the features of release level ${ready_level}. No server restarts.`}</p>
    </ActionDialog>
  );
  return (
    <Action needs="admin" primary={Boolean(ready_level)} blocked={!ready_level && why} dialog={dialog}>
      Finalize upgrade
    </Action>
  );
}
