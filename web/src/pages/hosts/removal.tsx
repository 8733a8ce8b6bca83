// The dialogs that take a disk out of the cluster. Each shows the dry run before it can be confirmed.

import { type UseQueryResult, useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { type Schemas, api, call, live } from "../../api/client";
import { seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, plural, sentence } from "../../lib/format";
import { ActionDialog } from "../../ui/dialogs";
import { Notice } from "../../ui/display";
import { Checkbox, useField } from "../../ui/fields";
import { Prose } from "../../ui/Findings";
import { Loaded } from "../../ui/layout";
import { type Server, diskName } from "./tree";

type Plan = Schemas["RemovalPlan"];

/** A forced removal is examined as if the loss of data were accepted, so that the plan lists what is at stake. */
function usePlan(id: number, force: boolean) {
  const params = { path: { id }, query: { force, lose_data: force } };
  const read = () => call(api.GET("/servers/{id}/removal", { params }));
  // A plan from an earlier visit must never be shown.
  return useQuery({ ...live(["removal", id, force], ["servers"], read), gcTime: 0, staleTime: 0 });
}

function obstacle({ data, error }: UseQueryResult<Plan>): string | false {
  if (error) return "The dry run failed.";
  return data ? Boolean(data.refused) && "The cluster would refuse this." : "Waiting for the dry run.";
}

function DryRun({ plan, children }: { plan: UseQueryResult<Plan>; children: (plan: Plan) => ReactNode }) {
  return (
    <div role="group" aria-label="Dry run" className="stack tight">
      <h3>Dry run</h3>
      <Loaded query={plan}>
        {(data) => (
          <>
            {data.refused ? null : <p>{children(data)}</p>}
            {[...(data.refused ? [data.refused] : []), ...data.waits_for].map((text) => (
              <Notice key={text} tone="warn">
                <Prose text={sentence(text)} />
              </Notice>
            ))}
          </>
        )}
      </Loaded>
    </div>
  );
}

export function Drain({ server: { id, host, used, capacity } }: { server: Server }) {
  const plan = usePlan(id, false);
  return (
    <ActionDialog
      title={`Drain and remove ${diskName(id)} on ${host}`}
      submit="Start draining"
      blocked={obstacle(plan)}
      command={cairn("cs delete", [id])}
      run={async () => {
        await call(api.POST("/servers/{id}/drain", { params: { path: { id } } }));
        return `Draining ${diskName(id)}.`;
      }}
    >
      <p>
        The cluster moves this disk’s data to other disks, and removes the disk once it is empty. You can cancel until
        then.
      </p>
      <DryRun plan={plan}>
        {({ chunks }) =>
          `${plural(chunks, "replica")} (${bytes(used)}) would move. No data would be lost. ` +
          `The cluster would have ${bytes(capacity)} less raw capacity.`
        }
      </DryRun>
    </ActionDialog>
  );
}

export function CancelDrain({ server: { id } }: { server: Server }) {
  return (
    <ActionDialog
      title={`Cancel the drain of ${diskName(id)}`}
      submit="Keep the disk"
      command={cairn("cs delete", [id], { cancel: true })}
      run={async () => {
        await call(api.DELETE("/servers/{id}/drain", { params: { path: { id } } }));
        return `${diskName(id)} stays in the cluster.`;
      }}
    >
      <p>The disk stays in the cluster with the replicas that it still has.</p>
    </ActionDialog>
  );
}

export function ForceRemove({ server: { id, host } }: { server: Server }) {
  const plan = usePlan(id, true);
  const lost = plan.data?.refused ? [] : (plan.data?.lost ?? []);
  // The consent is to one list of losses. It lapses if the list changes.
  const consent = useField("");
  const losses = JSON.stringify(lost);
  const loseData = lost.length > 0 && consent.value === losses;
  return (
    <ActionDialog
      title={`Remove ${diskName(id)} on ${host} by force`}
      submit="Remove"
      blocked={obstacle(plan) || (lost.length > 0 && !loseData && "Data would be lost.")}
      loses={
        <>
          The disk can never rejoin the cluster, and everything on it is discarded.
          {lost.length > 0 && (
            <>
              {" These lose data, and I/O to the lost chunks will fail:"}
              <ul>
                {lost.map((item) => (
                  <li key={item.id}>{`${item.name}: ${plural(item.only_copy + item.others_unreachable, "chunk")}`}</li>
                ))}
              </ul>
              <Checkbox
                label="Declare this data lost"
                value={loseData}
                onChange={(on) => consent.onChange(on ? losses : "")}
              />
            </>
          )}
        </>
      }
      confirmWord={String(id)}
      command={cairn("cs delete", [id], { f: true, "lose-data": loseData })}
      seen={loseData && seenAt(`/servers/${id}/removal?force=true&lose_data=true`, { lost }, "lost")}
      run={async (headers) => {
        await call(api.DELETE("/servers/{id}", { params: { path: { id }, query: { lose_data: loseData } }, headers }));
        return `Removed ${diskName(id)}.`;
      }}
    >
      <DryRun plan={plan}>
        {({ chunks }) =>
          lost.length > 0
            ? `Some of its ${plural(chunks, "replica")} cannot be rebuilt. Bring the disk back if at all possible.`
            : `${chunks > 0 ? `${plural(chunks, "replica")} would be rebuilt from other disks.` : "It has no current replica."} No data would be lost.`
        }
      </DryRun>
    </ActionDialog>
  );
}
