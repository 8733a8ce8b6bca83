// The cluster's words for states and severities, each with its color.

import { capitalize } from "../lib/format";
import { Status, type Tone } from "./display";

const TONES: Record<string, Tone> = {
  healthy: "ok",
  active: "ok",
  leader: "ok",
  follower: "ok",
  done: "ok",
  ok: "ok",
  draining: "busy",
  learner: "busy",
  resyncing: "busy",
  running: "busy",
  cancelling: "busy",
  reclaiming: "busy",
  evicting: "busy",
  server_down: "warn",
  has_alerts: "warn",
  degraded: "warn",
  inactive: "warn",
  stale: "warn",
  stopped: "warn",
  warning: "warn",
  unknown: "warn",
  blocked: "bad",
  failed: "bad",
  failing: "bad",
  stalled: "bad",
  offline: "bad",
  silent: "bad",
  error: "bad",
  critical: "bad",
  super_critical: "bad",
};

const NAMES: Record<string, string> = {
  silent: "Unreachable",
  super_critical: "Super-critical",
  ok: "OK",
  server_down: "Server down",
  has_alerts: "Has alerts",
};

export function nameOf(state: string): string {
  return NAMES[state] ?? capitalize(state);
}

export function State({ state }: { state: string }) {
  return <Status tone={TONES[state] ?? "idle"}>{nameOf(state)}</Status>;
}
