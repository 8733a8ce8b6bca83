// The state of another cluster, as its manager knows it.

/** A cluster tells its manager its health and the number of its alerts. */
export function reportedHealth(summary?: { health: string; alert_count: number } | null): string {
  if (!summary) return "unknown";
  return summary.health === "healthy" && summary.alert_count > 0 ? "has_alerts" : summary.health;
}
