// The health of the cluster, as the server words it.

import { Status } from "./display";
import { State } from "./states";

export function ClusterHealth({ health }: { health: string }) {
  return health === "blocked" ? <Status tone="bad">Blocked</Status> : <State state={health} />;
}
