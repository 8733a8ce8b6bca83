// What the pages for policies, replication and peers share.

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { type Schemas, api, everything, live } from "../../api/client";
import { GAUGE_PERIOD_MS, useCluster } from "../../api/queries";
import { bytes, duration } from "../../lib/format";
import { When } from "../../ui/display";
import { type Bound, SelectField, useField } from "../../ui/fields";
import { Tabs } from "../../ui/layout";

/** These lists change without an event. */
export const POLLED = { refetchInterval: GAUGE_PERIOD_MS };

/** Where a dialog moves a volume. That is fixed when it opens, so a second attempt cannot move the volume back. */
export function useDirection(role: string) {
  const [leaves] = useState(role === "primary");
  return { leaves, here: useCluster().data?.name };
}

const UNITS: Record<string, number> = { s: 1, m: 60, h: 3600, d: 86_400 };

export function ProtectionTabs() {
  const tabs = {
    "/policies": "Snapshot policies",
    "/backups": "Backups",
    "/replication": "Replication",
    "/peers": "Peers",
    "/manager": "Manager and witness",
  };
  return <Tabs label="Data protection" tabs={tabs} />;
}

export const usePeers = () =>
  useQuery(live(["peers"], [], () => everything((page) => api.GET("/peers", page)), POLLED));

/** A choice among the peers. Its value is the first one until another is chosen. */
export function usePeerField(): Bound<string> & { options: string[] } {
  const field = useField("");
  const options = usePeers().data?.map(({ name }) => name) ?? [];
  return { ...field, value: field.value || (options[0] ?? ""), options };
}

export function PeerField(field: ReturnType<typeof usePeerField>) {
  return <SelectField label="Peer" {...field} />;
}

/** Reads `15m` as seconds. */
export function parseInterval(text: string): number | undefined {
  const [, count, unit = ""] = /^(\d+)\s*([smhd])$/.exec(text.trim()) ?? [];
  const length = UNITS[unit];
  return length && Number(count) * length;
}

export function exactInterval(seconds: number): string {
  const [unit, length] = Object.entries(UNITS).findLast(([, length]) => seconds % length === 0) ?? ["s", 1];
  return `${seconds / length}${unit}`;
}

export function WhenNs({ ns }: { ns: number | null | undefined }) {
  return <When seconds={ns && ns / 1e9} />;
}

/** How far a running transfer has come. */
export function Transfer({ transfer }: { transfer: Schemas["TransferProgress"] }) {
  const { sent_bytes, remaining_bytes, bytes_per_second, seconds_left } = transfer;
  const amounts = `${bytes(sent_bytes)} sent, up to ${bytes(remaining_bytes)} to go`;
  const left = seconds_left == null ? "" : `, about ${duration(seconds_left)} left`;
  return <p className="muted">{`${amounts}, ${bytes(bytes_per_second)}/s${left}`}</p>;
}

/** A result, followed by what the other cluster could not be told. */
export function withNotes(result: string, { notes }: { notes: string[] }): string {
  return [result, ...notes.map((note) => `Note: ${note}.`)].join(" ");
}
