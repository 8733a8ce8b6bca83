// The chunks that are not simply healthy, with the meaning of each state.

import type { Schemas } from "../api/client";
import { plural } from "../lib/format";
import { Badge } from "./display";

/** Most serious first. */
const MEANINGS: Record<string, string> = {
  offline: "No current replica is reachable. Reads and writes wait.",
  blocked: "Fewer replicas than the minimum are reachable. Writes wait, and reads continue.",
  pending: "Blocked, and first in the queue for repair.",
  urgent: "Degraded, and a replica is out of date because it missed writes. I/O continues.",
  degraded: "Fewer replicas than configured, but at least the minimum. I/O continues.",
  damaged: "A replica has a corrupt block. It is rebuilt from another one, if there is one.",
  standby: "A replica is on a disk that has just become unreachable. It is rebuilt only if the disk stays away.",
  replicating: "A replica is being built. The chunk stays in use.",
  overcommitted: "More replicas than configured. The excess is being removed.",
  deleting: "Replicas that are no longer needed are being deleted.",
};
const ORDINARY = ["total", "healthy", "void"];

export function ChunkStates({ cluster: { chunks, chunk_verdicts: verdicts } }: { cluster: Schemas["Cluster"] }) {
  const order = Object.keys(MEANINGS);
  const unusual = Object.entries(chunks)
    .filter(([state, number]) => number > 0 && !ORDINARY.includes(state))
    .toSorted(([a], [b]) => order.indexOf(a) - order.indexOf(b));
  if (unusual.length === 0) return null;
  return (
    <dl className="chunk-states" aria-label="Chunk states">
      {unusual.map(([state, number]) => (
        <div key={state}>
          <dt>
            <Badge tone={verdicts[state] === "ERR" ? "bad" : verdicts[state] === "WARN" ? "warn" : undefined}>
              {`${plural(number, "chunk")} ${state}`}
            </Badge>
          </dt>
          <dd className="muted">{MEANINGS[state]}</dd>
        </div>
      ))}
    </dl>
  );
}
