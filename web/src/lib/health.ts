// The one word that the console shows for the state of a cluster.

/** The cluster's own health covers only its servers and chunks, so a critical alert overrides "healthy". */
export function overallHealth(health: string, problems: { severity: string }[]): string {
  const isCritical = problems.some(({ severity }) => severity.endsWith("critical"));
  return health === "healthy" && isCritical ? "critical" : health;
}

/** The same for a cluster that tells its manager the number of its alerts, but not their severities. */
export function reportedHealth(summary?: { health: string; alert_count: number } | null): string {
  if (!summary) return "unknown";
  return summary.health === "healthy" && summary.alert_count > 0 ? "has_alerts" : summary.health;
}
