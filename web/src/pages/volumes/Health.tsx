// The health of a volume.

import type { Schemas } from "../../api/client";
import { capitalize } from "../../lib/format";
import { Status, type Tone } from "../../ui/display";

const HEALTH: Record<Schemas["VolumeHealth"], [Tone, string]> = {
  healthy: ["ok", "All replicas and shards are reachable."],
  unknown: ["idle", "Not all of its chunks have been examined."],
  arriving: ["warn", "A part is still at its source, and is read from there."],
  degraded: ["warn", "Some replicas or shards are missing or unreachable. I/O continues."],
  blocked: ["bad", "Some chunks have fewer reachable replicas than the minimum. Their writes wait."],
  stranded: ["bad", "A part is still at a source that fails or was given up. The tab Arriving says why."],
  offline: ["bad", "Some data is unreachable. Its reads and writes wait."],
  damaged: ["bad", "Some data is lost, and its reads fail. The tab Lost data has the ranges."],
};

export function Health({ health = "unknown" }: { health?: Schemas["VolumeHealth"] }) {
  const [tone, meaning] = HEALTH[health];
  return (
    <span title={meaning}>
      <Status tone={tone}>{capitalize(health)}</Status>
    </span>
  );
}
