// The samples of a chart: stored history, continued by the live stream.

import { keepPreviousData } from "@tanstack/react-query";
import { useEffect, useMemo, useState } from "react";
import { type Schemas, api, call, useLive } from "../api/client";
import type { Scope } from "../api/queries";
import { follow } from "../api/stream";
import { hasFocus } from "../lib/browser";
import { useStore } from "../lib/store";

const NAMES = [
  "read_iops",
  "write_iops",
  "read_bytes_per_s",
  "write_bytes_per_s",
  "read_latency_us",
  "write_latency_us",
] as const;

export type SeriesName = (typeof NAMES)[number];

/** The last so many seconds, or a fixed interval in Unix seconds. */
export type Range = { last: number } | { from: number; to: number };

export interface Samples {
  from: number;
  to: number;
  times: number[];
  series: Record<SeriesName, (number | null)[]>;
}

type Sample = { time: number } & Partial<Record<SeriesName, number | null>>;

const POINTS = 360;

export function useSamples(scope: Scope, id: string | undefined, range: Range) {
  // Only the focused window streams, because a browser's connections to an origin are few.
  const isStreamed = useStore(hasFocus) && "last" in range && range.last <= POINTS;
  const read = async () => {
    const now = Math.floor(Date.now() / 1000);
    const { from, to } = "last" in range ? { from: now - range.last, to: now } : range;
    const query = { scope, id, from, to, points: POINTS };
    return { from, to, ...(await call(api.GET("/metrics/history", { params: { query } }))) };
  };
  const periodSeconds = "last" in range && (isStreamed ? 30 : Math.min(300, Math.max(3, range.last / POINTS)));
  const query = useLive(["history", scope, id, range], [], read, {
    refetchInterval: periodSeconds && periodSeconds * 1000,
    placeholderData: keepPreviousData,
  });

  const [recent, setRecent] = useState<Sample[]>([]);
  useEffect(() => {
    if (!isStreamed) return;
    const append = ({ data }: MessageEvent<string>) => {
      const figures = JSON.parse(data) as Schemas["CurrentMetrics"];
      // A server that has stopped reporting leaves a gap. A volume that nobody has open is idle.
      const sample = figures.age_ms == null && scope !== "volume" ? { time: figures.time } : figures;
      setRecent((samples) => [...samples.slice(-POINTS), sample]);
    };
    const path = `/metrics/stream?${new URLSearchParams(id === undefined ? { scope } : { scope, id })}`;
    return follow(path, (source) => source.addEventListener("message", append));
  }, [isStreamed, scope, id]);

  const [openedAt] = useState(() => Date.now() / 1000);
  const stored = query.data;
  const samples = useMemo((): Samples => {
    const byTime = new Map<number, Sample>();
    stored?.times.forEach((time, index) => {
      byTime.set(time, { time, ...Object.fromEntries(NAMES.map((name) => [name, stored.series[name][index]])) });
    });
    let { from, to } = stored ?? { from: openedAt - 300, to: openedAt };
    if (isStreamed && to - from <= POINTS) {
      recent.forEach((sample) => byTime.set(sample.time, sample));
      const advance = Math.max(0, (recent.at(-1)?.time ?? 0) - to);
      [from, to] = [from + advance, to + advance];
    }
    const rows = [...byTime.values()].sort((a, b) => a.time - b.time);
    const series = Object.fromEntries(NAMES.map((name) => [name, rows.map((row) => row[name] ?? null)]));
    return { from, to, times: rows.map(({ time }) => time), series: series as Samples["series"] };
  }, [stored, recent, isStreamed, openedAt]);
  return { query, samples };
}
