// The first page: health, capacity, performance, alerts and jobs.

import { Link } from "wouter";
import { type Schemas, api, call, useError, useLive } from "../api/client";
import { GAUGE_PERIOD_MS, useAlerts, useCluster, useExplanation, useJobs } from "../api/queries";
import { Performance } from "../charts/Performance";
import { clock } from "../lib/browser";
import { bytes, capitalize, count, dateTime, duration, plural } from "../lib/format";
import { useStore } from "../lib/store";
import { ChunkStates } from "../ui/ChunkStates";
import { ClusterHealth } from "../ui/ClusterHealth";
import { Badge, Copyable, Figures, Meter, When } from "../ui/display";
import { Finding, Prose } from "../ui/Findings";
import { Empty, Loaded, Page, Panel } from "../ui/layout";
import { State } from "../ui/states";
import { byUrgency } from "./alerts/Alerts";
import { Progress } from "./Jobs";

type Cluster = Schemas["Cluster"];

/** Rows in each of the short lists. */
const ROWS_MAX = 5;
const FORECAST_PERIOD_MS = 15_000;

export function Overview() {
  const cluster = useCluster();
  return (
    <Page title="Overview">
      <div className="columns">
        <Panel title="Health">
          <Health />
        </Panel>
        <Panel title="Capacity">
          <Loaded query={cluster}>{(data) => <Capacity cluster={data} />}</Loaded>
        </Panel>
      </div>
      <Performance scope="cluster" />
      <div className="columns">
        <ActiveAlerts />
        <RunningJobs />
      </div>
    </Page>
  );
}

const readHealth = () => call(api.GET("/cluster/health"));

function Health() {
  const query = useLive(["health"], ["cluster", "servers", "volumes"], readHealth, {
    refetchInterval: GAUGE_PERIOD_MS,
  });
  // Without the metadata servers the last known health says nothing, but the explanation still helps.
  const isUnknown = useError(query) !== null;
  const explanation = useExplanation().data;
  const cluster = useCluster().data;
  const health = isUnknown ? undefined : query.data;
  if (!health && !isUnknown) return <Loaded query={query}>{() => null}</Loaded>;
  const [worst, ...others] = explanation?.findings ?? [];
  return (
    <div className="body stack spread">
      <div className="stack tight">
        <p className="headline" role="status">
          <ClusterHealth health={health?.state ?? "unknown"} />
        </p>
        {health?.reason && <Verdict health={health} />}
        {worst ? (
          <>
            <p>
              <State state={worst.severity} />
            </p>
            <Finding finding={worst} folded />
          </>
        ) : isUnknown ? (
          <p className="muted">
            To see which servers answer, run <code>cairn explain</code> on a host of the cluster.
          </p>
        ) : (
          !health?.reason && <p className="muted">{explanation ? <Prose text={explanation.summary} /> : "\u00a0"}</p>
        )}
        {others.length > 0 && (
          <details>
            <summary>{plural(others.length, "more finding")}</summary>
            <div className="stack">
              {others.map((finding, index) => (
                <Finding key={index} finding={finding} folded />
              ))}
            </div>
          </details>
        )}
      </div>
      {health && cluster && <Counts cluster={cluster} />}
    </div>
  );
}

function Verdict({ health }: { health: Schemas["ClusterHealth"] }) {
  const { reason, next_step: step, volumes_at_risk: named, volumes_unexamined_count: unexamined } = health;
  const unnamed = health.volumes_at_risk_count - named.length;
  return (
    <>
      <p>
        <strong>{reason}.</strong>
      </p>
      {named.length > 0 && (
        <p style={{ overflowWrap: "anywhere" }}>
          Volumes at risk:{" "}
          {named.map(({ name, health: state }, index) => (
            <span key={name}>
              {index > 0 && ", "}
              <Link href={`/volumes/${encodeURIComponent(name)}`}>{name}</Link> ({state})
            </span>
          ))}
          {unnamed > 0 && (
            <>
              , and <Link href="/volumes">{count(unnamed)} more</Link>
            </>
          )}
          .
        </p>
      )}
      {health.objects_at_risk && <p>Object storage is {health.objects_at_risk}.</p>}
      {unexamined > 0 && <p className="muted">Not examined yet: {plural(unexamined, "volume")}.</p>}
      {step && (
        <div>
          <p>Next step: {step.server == null ? step.text : <Link href={`/disks/${step.server}`}>{step.text}</Link>}.</p>
          {step.server == null && <Copyable text={step.command} />}
        </div>
      )}
    </>
  );
}

function Counts({ cluster }: { cluster: Cluster }) {
  const { counts, chunks, volumes } = cluster;
  const up = (some: number, all: number) => (
    <Link href="/hosts" className={some < all ? "warn" : undefined}>{`${count(some)} of ${count(all)}`}</Link>
  );
  return (
    <div className="stack tight">
      <Figures>
        {{
          "Disks up": up(counts.servers_up, counts.servers),
          "Metadata servers": up(counts.metadata_servers_up, counts.metadata_servers),
          Volumes: <Link href="/volumes">{count(volumes)}</Link>,
          Clients: <Link href="/clients">{count(counts.clients)}</Link>,
          Chunks: count(chunks.total),
        }}
      </Figures>
      <ChunkStates cluster={cluster} />
    </div>
  );
}

function Capacity({ cluster }: { cluster: Cluster }) {
  const { used, capacity, stripes } = cluster;
  const read = () => call(api.GET("/metrics/forecast"));
  const query = useLive(["forecast"], ["servers"], read, { refetchInterval: FORECAST_PERIOD_MS });
  const forecast = query.data;
  const error = useError(query);
  const now = useStore(clock);
  return (
    <div className="body stack spread">
      <div className="stack tight">
        <p className="headline">
          {bytes(used)} <span className="muted">used of {bytes(capacity)} raw</span>
        </p>
        <Meter label="Raw space used" value={used} total={capacity} />
        <p>
          <Link href="/space">What holds the space</Link>
        </p>
        {stripes.groups > 0 && (
          <p className="muted">
            Erasure-coded: {bytes(stripes.data_bytes)} in {bytes(stripes.raw_bytes)}. Stripe groups: {stripes.groups},{" "}
            {stripes.degraded} degraded, {stripes.unreadable} unreadable.
          </p>
        )}
        <p className="muted">
          {forecast ? outlook(forecast, now) : error ? "The forecast is not available." : "\u00a0"}
        </p>
      </div>
      <Figures>
        {{
          "Free for data": <span title="After replication and the reserve">{bytes(forecast?.allocatable_bytes)}</span>,
          "Raw free": bytes(cluster.free ?? Math.max(0, capacity - used)),
          Provisioned: (
            <span title="The sum of the sizes in the list of volumes">
              {bytes(cluster.provisioned_listed ?? cluster.provisioned)}
            </span>
          ),
        }}
      </Figures>
    </div>
  );
}

function outlook({ growth_bytes_per_day: growth, full_at: full }: Schemas["Forecast"], now: number): string {
  if (growth == null) return "The forecast needs an hour of history.";
  if (growth <= 0) return "Usage is not growing.";
  const end =
    full == null
      ? "not full within ten years"
      : `full in about ${duration(full - now)}, on ${dateTime(full).slice(0, 10)}`;
  return `Growing by ${bytes(growth)} a day: ${end}.`;
}

function more(href: string, total: number | undefined, noun: string) {
  return (
    <Link href={href}>{total !== undefined && total > ROWS_MAX ? `All ${count(total)} ${noun}` : `All ${noun}`}</Link>
  );
}

function ActiveAlerts() {
  const alerts = useAlerts();
  return (
    <Panel title="Active alerts" aside={more("/alerts", alerts.data?.length, "alerts")}>
      <Loaded query={alerts}>
        {(all) =>
          all.length === 0 ? (
            <Empty title="No active alerts" />
          ) : (
            <ul className="list">
              {byUrgency(all)
                .slice(0, ROWS_MAX)
                .map((alert) => (
                  <li key={alert.id} className="alert">
                    <State state={alert.severity} />
                    <span>
                      <Prose text={alert.summary} /> {alert.silenced && <Badge>Silenced</Badge>}
                    </span>
                    <span className="muted">
                      <When seconds={alert.since} />
                    </span>
                  </li>
                ))}
            </ul>
          )
        }
      </Loaded>
    </Panel>
  );
}

function RunningJobs() {
  const jobs = useJobs(true);
  const runningFirst = (a: Schemas["Job"], b: Schemas["Job"]) =>
    Number(b.state === "running") - Number(a.state === "running") || a.id - b.id;
  return (
    <Panel title="Running jobs" aside={more("/jobs", jobs.data?.length, "jobs")}>
      <Loaded query={jobs}>
        {(all) =>
          all.length === 0 ? (
            <Empty title="No job is running" />
          ) : (
            <ul className="list">
              {all
                .toSorted(runningFirst)
                .slice(0, ROWS_MAX)
                .map((job) => (
                  <li key={job.id} className="job">
                    <span className="clip">{`${capitalize(job.kind)} of ${job.subject}`}</span>
                    <Progress job={job} />
                  </li>
                ))}
            </ul>
          )
        }
      </Loaded>
    </Panel>
  );
}
