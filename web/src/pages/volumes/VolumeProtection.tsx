// What protects a volume: its policies, its copies in other clusters, and its backups.

import type { ReactNode } from "react";
import { Link } from "wouter";
import { type Schemas, api, call, messageOf, useError, useLive } from "../../api/client";
import { bytes, dateTime, duration, errorText, plural } from "../../lib/format";
import { Facts, None, Status, When } from "../../ui/display";
import { Loaded, Panel } from "../../ui/layout";
import { useTargets } from "../backups/Targets";
import { PairState } from "../protection/Mirrors";
import { type Policy as Rules, describeKeep, describeSchedule } from "../protection/policyParts";
import { type Volume, at } from "./dialogs";

const PERIOD_MS = 15_000;
/** Each listing costs requests to the target. */
const BACKUPS_PERIOD_MS = 60_000;
const BACKUPS_SHOWN = 3;

export function VolumeProtection({ volume }: { volume: Volume }) {
  const read = () => call(api.GET("/volumes/{volume}/protection", at(volume)));
  const query = useLive(["protection", volume.id], ["snapshots"], read, { refetchInterval: PERIOD_MS });
  const targets = useTargets();
  const backups = targets.data?.map(({ name }) => <Backups key={name} target={name} volume={volume} />);
  const list = (rows: ReactNode[]) => (rows.length > 0 ? <div className="stack tight">{rows}</div> : <None>None</None>);
  return (
    <Panel title="Protection">
      <Loaded query={query}>
        {({ snapshot_policies: snapshots, backup_policies: policies, replications, mirrors }) => (
          <div className="body">
            <Facts>
              {{
                "Snapshot policies": list(
                  snapshots.map((it) => <Policy key={it.policy.name} href="/policies" {...it} />),
                ),
                Replication: list([
                  ...mirrors.map((it) => <Copy key="mirror" kind="Mirror" {...it} />),
                  ...replications.map((it) => <Copy key={`to ${it.peer}`} kind="Replication" {...it} />),
                ]),
                "Backup policies": list(policies.map((it) => <Policy key={it.policy.name} href="/backups" {...it} />)),
                Backups: backups ? list(backups) : <None>{targets.error ? messageOf(targets.error) : "Loading…"}</None>,
              }}
            </Facts>
          </div>
        )}
      </Loaded>
    </Panel>
  );
}

interface PolicyProps {
  href: string;
  policy: Rules;
  status?: { run_ns?: number | null; error?: string | null } | null;
}

function Policy({ href, policy, status }: PolicyProps) {
  return (
    <div>
      <p>
        <Link href={href}>{policy.name}</Link> keeps {describeKeep(policy.keep)}. {describeSchedule(policy)} (
        {policy.time_zone ?? "UTC"}).{" "}
        {status?.run_ns ? (
          <None>
            Last run: <When seconds={status.run_ns / 1e9} />
          </None>
        ) : null}
      </p>
      {status?.error && <p className="failure">{errorText(status.error)}</p>}
    </div>
  );
}

type CopyProps = Pick<Schemas["Replication"], "role" | "peer" | "state" | "error" | "age_seconds"> & { kind: string };

function Copy({ kind, role, peer, state, error, age_seconds: age }: CopyProps) {
  return (
    <div>
      <p>
        <Link href="/replication">{`${kind} ${role === "primary" ? "to" : "from"} ${peer}`}</Link>{" "}
        <PairState state={state} /> {age != null && <None>The newest recovery point is {duration(age)} old.</None>}
      </p>
      {error && <p className="failure">{errorText(error)}</p>}
    </div>
  );
}

function Backups({ target, volume }: { target: string; volume: Volume }) {
  const params = { path: { name: target }, query: { volume_id: volume.id, limit: BACKUPS_SHOWN } };
  const read = () => call(api.GET("/backup-targets/{name}/backups", { params }));
  const query = useLive(["backups", params], [], read, { refetchInterval: BACKUPS_PERIOD_MS });
  const error = useError(query);
  const { items = [], total } = query.data ?? {};
  return (
    <div>
      <p>
        {total !== undefined && `${total > 0 ? plural(total, "backup") : "None"} on `}
        <Link href={`/backups?${new URLSearchParams({ target })}`}>{target}</Link>
      </p>
      {error && <p className="failure">{messageOf(error)}</p>}
      {items.map(({ id, created_ns: created, sent_bytes: sent, error }) => (
        <p key={id} className="muted figure">
          {error ? <Status tone="bad">Unreadable: {id}</Status> : `${dateTime(created / 1e9)}, ${bytes(sent)} sent`}
        </p>
      ))}
    </div>
  );
}
