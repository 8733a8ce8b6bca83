// The health of the cluster, with its alerts taken into account.

import { useAlerts } from "../api/queries";
import { overallHealth } from "../lib/health";
import { State } from "./states";

export function ClusterHealth({ health, findings = [] }: { health: string; findings?: { severity: string }[] }) {
  const alerts = useAlerts();
  const state = overallHealth(health, [...(alerts.data ?? []), ...findings]);
  if (state === "healthy" && alerts.isLoading) return "\u00a0";
  return <State state={state === "healthy" && alerts.error ? "unknown" : state} />;
}
