// The jobs that this tab has started, from their request to their end.

import { plural } from "../lib/format";
import { ApiError, type Schemas, api, call } from "./client";

export type Job = Schemas["Job"];

const POLL_MS = 1000;

export function hasEnded({ state }: Job): boolean {
  return ["done", "failed", "cancelled"].includes(state);
}

/** Reports each state of a job until it ends. Returns undefined if the user can no longer read the job. */
export async function waitForJob(first: Job, report: (job: Job) => void): Promise<Job | undefined> {
  let job = first;
  while (!hasEnded(job)) {
    report(job);
    try {
      job = await call(api.GET("/jobs/{id}", { params: { path: { id: job.id } } }));
    } catch (error) {
      if (error instanceof ApiError && error.status >= 400 && error.status < 500) return undefined;
    }
    if (!hasEnded(job)) await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
  return job;
}

/** The result of a request for jobs. One that has queued none has failed. */
export function started(jobs: Job[], noun: string): string {
  if (jobs.length === 0) throw new Error(`Nothing matches, so no ${noun} was started.`);
  return `Started ${plural(jobs.length, noun)}.`;
}
