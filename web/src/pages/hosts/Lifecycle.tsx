// Rolling upgrades, and the stop and the start of the cluster. A host runs them, and this page follows their records.

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { type Schemas, api, call, live, messageOf, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS, useCluster } from "../../api/queries";
import { cairn } from "../../lib/command";
import { sentence } from "../../lib/format";
import { parseQuantity } from "../../lib/quantity";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Notice, Status, type Tone, When } from "../../ui/display";
import { Checkbox, TextField, useField } from "../../ui/fields";
import { Prose } from "../../ui/Findings";
import { Loaded, Panel } from "../../ui/layout";

type Run = Schemas["MaintenanceRun"];
type Maintenance = Schemas["Maintenance"];

const BUSY_PERIOD_MS = 1000;
const DAY_SECONDS = 86_400;
const TITLES: Record<Run["operation"], string> = {
  stop: "Stop",
  start: "Start",
  upgrade: "Rolling upgrade",
  address: "Change of address",
};
const STATES: Record<Run["state"], [Tone, string]> = {
  running: ["busy", "is running"],
  succeeded: ["ok", "is complete"],
  failed: ["bad", "has failed"],
  interrupted: ["warn", "was interrupted"],
};

const running = (maintenance?: Maintenance) => maintenance?.runs.find(({ state }) => state === "running");

export function useMaintenance() {
  return useLive(["maintenance"], ["cluster"], () => call(api.GET("/maintenance")), {
    refetchInterval: ({ state }) => (running(state.data) ? BUSY_PERIOD_MS : GAUGE_PERIOD_MS),
  });
}

function whyBusy(maintenance?: Maintenance): string | undefined {
  const run = running(maintenance);
  return run && `The ${TITLES[run.operation].toLowerCase()} is still running.`;
}

/** The progress or the outcome of a run. */
export function RunReport({ run: { operation, state, host, started_ns, error, log } }: { run: Run }) {
  const [tone, words] = STATES[state];
  return (
    <div className="body stack tight">
      <Status tone={tone}>{`${TITLES[operation]} ${words}`}</Status>
      <p className="muted">
        {`Begun on ${host} `}
        <When seconds={started_ns / 1e9} />.{state === "interrupted" && " Begin it again to continue."}
      </p>
      {error && (
        <Notice tone="bad">
          <Prose text={sentence(error)} />
        </Notice>
      )}
      {log.length > 0 && (
        <details open={state !== "succeeded"}>
          <summary>Steps</summary>
          <pre className="run-log mono">{log.join("\n")}</pre>
        </details>
      )}
    </div>
  );
}

/** The time limit of each step: its field, its seconds, and its option unless it is the default. */
function useTimeLimit(initial: string) {
  const text = useField(initial);
  const parsed = parseQuantity(text.value, "seconds");
  const seconds = parsed !== undefined && parsed >= 1 && parsed <= DAY_SECONDS ? parsed : undefined;
  const problem = seconds === undefined && "Enter a time of at most a day, such as 5 min.";
  const field = <TextField label="Time limit of each step" error={problem} {...text} />;
  return { field, seconds, problem, option: text.value !== initial && seconds !== undefined && `${seconds}s` };
}

export function RollingAction() {
  const maintenance = useMaintenance().data;
  const blocked = whyBusy(maintenance) ?? (maintenance?.is_stopped && "The cluster is stopped.");
  return (
    <Action needs="admin" blocked={blocked} dialog={<RollingDialog />}>
      Rolling upgrade
    </Action>
  );
}

function RollingDialog() {
  const limit = useTimeLimit("10 min");
  // A plan holds the lock of the upgrade, so each dialog asks once, and not again after changes in the cluster.
  const [isAsked, setAsked] = useState(false);
  const read = () => call(api.GET("/upgrade/rolling-plan")).finally(() => setAsked(true));
  const plan = useQuery({ ...live(["rolling-plan"], [], read, { enabled: !isAsked }), gcTime: 0, retry: false });
  const work = plan.data?.hosts.filter(({ units }) => units.length > 0) ?? [];
  const left = plan.data?.hosts.flatMap(({ host, left }) => left.map((unit) => `${unit} on ${host}`)) ?? [];
  const run = async () => {
    const { host } = await call(api.POST("/upgrade/rolling", { body: { timeout_seconds: limit.seconds } }));
    return `The rolling upgrade has begun on ${host}.`;
  };
  return (
    <ActionDialog
      title="Rolling upgrade"
      submit="Restart the hosts"
      confirmWord={work.length > 0 ? "upgrade" : undefined}
      blocked={
        (plan.error && "The hosts refuse this.") ||
        (!plan.data && "Waiting for the plan.") ||
        (work.length === 0 && "There is nothing to do.") ||
        limit.problem
      }
      command={cairn("upgrade", [], { rolling: true, timeout: limit.option })}
      run={run}
    >
      <p>
        Install the new package on every host first. One host after the other then restarts its servers and services.
        Volumes stay available, and this console is away for a moment.
      </p>
      {plan.error && (
        <Notice tone="bad">
          <Prose text={sentence(messageOf(plan.error))} />
        </Notice>
      )}
      {plan.data && work.length === 0 && <Notice>No unit runs an earlier executable.</Notice>}
      {work.length > 0 && (
        <ol className="steps" aria-label="Plan">
          {work.map(({ host, units }, index) => (
            <li key={index}>{`On ${host}, restart ${units.join(", ")}.`}</li>
          ))}
        </ol>
      )}
      {left.length > 0 && <Notice>{`Restart these yourself, when their users allow: ${left.join(", ")}.`}</Notice>}
      {limit.field}
    </ActionDialog>
  );
}

export function PowerPanel() {
  const query = useMaintenance();
  const name = useCluster().data?.name;
  const blocked = whyBusy(query.data);
  const actions = query.data && name !== undefined && (
    <div className="row">
      {query.data.is_stopped && (
        <Action needs="admin" primary blocked={blocked} dialog={<PowerDialog name={name} starts />}>
          Start cluster
        </Action>
      )}
      <Action needs="admin" danger blocked={blocked} dialog={<PowerDialog name={name} />}>
        Stop cluster
      </Action>
    </div>
  );
  return (
    <Panel title="Stop and start" aside={actions}>
      <Loaded query={query}>
        {({ is_stopped, runs }) => {
          const own = runs.filter((it) => it.operation === "stop" || it.operation === "start");
          const [last] = own.sort((a, b) => b.started_ns - a.started_ns);
          return (
            <>
              <p className="body">
                {is_stopped
                  ? "The cluster is stopped in part. HA resources do not run until it is started."
                  : "A stop ends all HA resources, clients and servers in order, so that the hosts can be powered off."}
              </p>
              {last && <RunReport run={last} />}
            </>
          );
        }}
      </Loaded>
    </Panel>
  );
}

function PowerDialog({ name, starts = false }: { name: string; starts?: boolean }) {
  const [limit, force] = [useTimeLimit("5 min"), useField(false)];
  const body = { timeout_seconds: limit.seconds, force: force.value };
  const run = async () => {
    const { host } = await (starts
      ? call(api.POST("/cluster/start", { body }))
      : call(api.POST("/cluster/stop", { body: { ...body, confirm: name } })));
    return `${host} is ${starts ? "starting" : "stopping"} the cluster.`;
  };
  const loses = (
    <>
      All volumes, files and buckets become unavailable, and so does this console. To start again, run{" "}
      <code>cairn cluster start</code> on a host with a metadata server.
    </>
  );
  return (
    <ActionDialog
      title={starts ? "Start the cluster" : "Stop the cluster"}
      submit={starts ? "Start" : "Stop"}
      loses={!starts && loses}
      // The request has the name of the cluster.
      seen={false}
      confirmWord={starts ? undefined : name}
      blocked={limit.problem}
      command={cairn(starts ? "cluster start" : "cluster stop", [], { timeout: limit.option, force: force.value })}
      run={run}
    >
      <p>
        {starts
          ? "This starts the clients, and then the HA resources where they were."
          : "Stop the applications first. This stops the HA resources, then the clients, and then the servers."}
      </p>
      {limit.field}
      <Checkbox label="Go on when a step is late or a hook fails" {...force} />
    </ActionDialog>
  );
}
