// The progress of the jobs that the user has started. A failure stays until it is dismissed.

import { useEffect, useState } from "react";
import { Link } from "wouter";
import { queuedJobs, refresh } from "../api/client";
import { type Job, waitForJob } from "../api/jobs";
import { capitalize, count, errorText, plural } from "../lib/format";
import { Button } from "./Button";
import { Meter } from "./display";

const FAILURES_SHOWN_MAX = 3;

/** The jobs of one request. */
interface Batch {
  id: number;
  total: number;
  ended: Job[];
  current?: Job;
}

const titleOf = ({ kind, subject }: Job) => `${capitalize(kind.replace("-files", ""))} of ${subject}`;
const isFailure = ({ state }: Job) => state !== "done";

export function StartedJobs({ onDone }: { onDone: (text: string) => void }) {
  const [batches, setBatches] = useState<Batch[]>([]);
  const remove = (id: number) => setBatches((all) => all.filter((other) => other.id !== id));
  useEffect(() => {
    const show = (batch: Batch) =>
      setBatches((all) => [...all.filter(({ id }) => id !== batch.id), batch].sort((a, b) => a.id - b.id));
    const follow = async (jobs: Job[]) => {
      const [first] = jobs;
      if (!first) return;
      let batch: Batch = { id: first.id, total: jobs.length, ended: [] };
      for (const job of jobs) {
        const ended = await waitForJob(job, (current) => show({ ...batch, current }));
        const lost: Job = { ...job, state: "failed", error: "its result can no longer be read" };
        batch = { ...batch, ended: [...batch.ended, ended ?? lost] };
      }
      refresh();
      if (batch.ended.some(isFailure)) return show(batch);
      remove(batch.id);
      onDone(jobs.length === 1 ? `${titleOf(first)} is done.` : `All ${count(jobs.length)} jobs are done.`);
    };
    return queuedJobs.subscribe(() => void follow(queuedJobs.get()));
  }, [onDone]);
  return batches.map((batch) => <Report key={batch.id} batch={batch} onDismiss={() => remove(batch.id)} />);
}

function Report({ batch: { total, ended, current }, onDismiss }: { batch: Batch; onDismiss: () => void }) {
  const [isHidden, setHidden] = useState(false);
  if (current && isHidden) return null;
  const failures = ended.filter(isFailure);
  return (
    <section className="started stack tight" aria-label="Started jobs">
      {current && <Running job={current} place={total > 1 ? ` (${ended.length + 1} of ${total})` : ""} />}
      {failures.slice(0, FAILURES_SHOWN_MAX).map((job) => (
        <p key={job.id} role="alert" className="notice bad">
          <strong>{`${titleOf(job)} ${job.state === "cancelled" ? "was cancelled" : "failed"}.`}</strong>{" "}
          {job.error && errorText(job.error)}
        </p>
      ))}
      {failures.length > FAILURES_SHOWN_MAX && <p>{`${plural(failures.length, "job")} have not succeeded.`}</p>}
      <div className="row">
        <Link href="/jobs">All jobs</Link>
        <span className="push">
          <Button quiet onClick={current ? () => setHidden(true) : onDismiss}>
            {current ? "Hide" : "Dismiss"}
          </Button>
        </span>
      </div>
    </section>
  );
}

function Running({ job, place }: { job: Job; place: string }) {
  return (
    <>
      <p>{`${titleOf(job)} is ${job.state}${place}.`}</p>
      {job.total_bytes > 0 && <Meter progress label="Progress" value={job.done_bytes} total={job.total_bytes} />}
      {job.error && <p className="muted">{errorText(job.error)}</p>}
    </>
  );
}
