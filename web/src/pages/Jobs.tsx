// Long operations, with their progress.

import { type Schemas, api, call } from "../api/client";
import { useJobs } from "../api/queries";
import { useChoice } from "../lib/browser";
import { cairn } from "../lib/command";
import { bytes, capitalize, duration, errorText } from "../lib/format";
import { Segments } from "../ui/Button";
import { Action, ActionDialog } from "../ui/dialogs";
import { Meter, None, When } from "../ui/display";
import { Empty, Loaded, Page, Panel } from "../ui/layout";
import { State } from "../ui/states";
import { type Columns, Table } from "../ui/Table";
import { Duties } from "./Duties";

type Job = Schemas["Job"];

function isUnfinished({ state }: Job): boolean {
  return ["queued", "running", "cancelling"].includes(state);
}

/** The metadata servers run these. They follow a server's state or a setting, so they cannot be cancelled here. */
function isMove({ kind }: Job): boolean {
  return ["drain", "rebalance", "relocate"].includes(kind);
}

/** These run to their end. */
function isUnstoppable({ kind }: Job): boolean {
  return ["copy", "compare", "stop", "start", "upgrade", "address"].includes(kind);
}

function isMaintenance(job: Job): boolean {
  return isUnstoppable(job) && job.kind !== "copy";
}

export function Progress({ job }: { job: Job }) {
  if (isMaintenance(job) || job.kind === "restore-files") {
    return <None>{job.step ?? undefined}</None>;
  }
  if (job.state === "running" && job.total_bytes === 0 && job.done_bytes > 0) {
    return <None>{`${bytes(job.done_bytes)} copied`}</None>;
  }
  if (job.state === "running") {
    return <Meter progress label={`Progress of job ${job.id}`} value={job.done_bytes} total={job.total_bytes} />;
  }
  return (
    <None>
      {job.state === "queued" ? (job.error ? "Waiting" : "Waiting for an agent") : `${bytes(job.done_bytes)} copied`}
    </None>
  );
}

const COLUMNS: Columns<Job> = [
  { title: "Job", width: 160, cell: ({ id }) => id },
  { title: "Kind", width: 100, cell: ({ kind }) => capitalize(kind) },
  {
    title: "Subject",
    kind: "wrap",
    cell: ({ subject, error }) => (
      <>
        {subject}
        {error && <p className="muted">{errorText(error)}</p>}
      </>
    ),
  },
  { title: "State", width: 120, cell: ({ state }) => <State state={state} /> },
  { title: "Progress", width: 200, cell: (job) => <Progress job={job} /> },
  {
    title: "Time left",
    width: 100,
    kind: "number",
    cell: ({ seconds_left }) => (typeof seconds_left === "number" ? duration(seconds_left) : <None />),
  },
  { title: "Created", width: 120, kind: "number", cell: (job) => <When seconds={job.created_ns / 1e9} /> },
  {
    title: "Actions",
    kind: "actions",
    width: 90,
    cell: (job) =>
      isMove(job) || isUnstoppable(job) ? null : isUnfinished(job) ? (
        <Action
          needs="operator"
          label={`Cancel job ${job.id}`}
          blocked={job.state === "cancelling" && "The job is being cancelled already."}
          dialog={<CancelJob job={job} />}
        >
          Cancel
        </Action>
      ) : (
        job.state !== "done" &&
        !["backup", "prune", "import", "export", "move", "restore-files"].includes(job.kind) && (
          <Action needs="operator" label={`Retry job ${job.id}`} dialog={<RetryJob job={job} />}>
            Retry
          </Action>
        )
      ),
  },
];

export function Jobs() {
  const [view, setView] = useChoice("show", ["all", "unfinished", "failed"]);
  const isShown = (job: Job) => view === "all" || (view === "failed" ? job.state === "failed" : isUnfinished(job));
  const empty = (
    <Empty title={view === "all" ? "No jobs" : `No ${view} jobs`}>
      Deleting a snapshot, flattening a clone, sealing a volume, a backup or draining a server starts a job.
    </Empty>
  );
  return (
    <Page title="Jobs">
      <div className="row">
        <Segments
          label="Show"
          value={view}
          options={{ all: "All", unfinished: "Unfinished", failed: "Failed" }}
          onChange={setView}
        />
      </div>
      <Panel>
        <Loaded query={useJobs(false)}>
          {(jobs) => {
            const rows = jobs.filter(isShown).sort((a, b) => b.created_ns - a.created_ns || b.id - a.id);
            return <Table label="Jobs" columns={COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />;
          }}
        </Loaded>
      </Panel>
      <Duties />
    </Page>
  );
}

function CancelJob({ job: { id, kind, subject } }: { job: Job }) {
  return (
    <ActionDialog
      title={`Cancel job ${id}`}
      submit="Stop the job"
      command={cairn("job cancel", [id])}
      run={async () => {
        await call(api.POST("/jobs/{id}/cancel", { params: { path: { id } } }));
        return `Cancelled job ${id}.`;
      }}
    >
      <p>{`The ${kind} of ${subject} stops. No data is lost, and you can start it again later.`}</p>
    </ActionDialog>
  );
}

function RetryJob({ job: { id, kind, subject } }: { job: Job }) {
  return (
    <ActionDialog
      title={`Retry job ${id}`}
      submit="Retry"
      command={cairn("job retry", [id])}
      run={async () => {
        await call(api.POST("/jobs/{id}/retry", { params: { path: { id } } }));
        return `Retried job ${id}.`;
      }}
    >
      <p>{`The ${kind} of ${subject} is queued as a new job, if it is still needed.`}</p>
    </ActionDialog>
  );
}
