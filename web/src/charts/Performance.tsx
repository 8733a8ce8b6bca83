// The IOPS, bandwidth and latency charts of one thing. The time range is in the URL.

import { useMemo, useState } from "react";
import { useError } from "../api/client";
import type { Scope } from "../api/queries";
import { setParameters, useChoice, useParameter } from "../lib/browser";
import { bandwidth, dateTime, latency, parseCount, rate } from "../lib/format";
import { Segments } from "../ui/Button";
import { Failure, Panel } from "../ui/layout";
import { Chart, type Unit } from "./Chart";
import { type SeriesName, useSamples } from "./history";

const RANGES = {
  "5m": 300,
  "1h": 3600,
  "6h": 21_600,
  "24h": 86_400,
  "7d": 604_800,
  "30d": 2_592_000,
  "1y": 31_536_000,
};
type RangeName = keyof typeof RANGES;
const RANGE_NAMES = Object.keys(RANGES) as [RangeName, ...RangeName[]];
const RANGE_LABELS = Object.fromEntries(RANGE_NAMES.map((name) => [name, name])) as Record<RangeName, string>;
const SELECTION_SECONDS_MIN = 10;

const CHARTS: { title: string; unit: Unit; read: SeriesName; write: SeriesName }[] = [
  { title: "IOPS", unit: { format: rate, floor: 10, axisWidth: 42 }, read: "read_iops", write: "write_iops" },
  {
    title: "Bandwidth",
    unit: { format: bandwidth, floor: 1 << 20, isBinary: true, axisWidth: 68 },
    read: "read_bytes_per_s",
    write: "write_bytes_per_s",
  },
  {
    title: "Latency",
    unit: { format: latency, floor: 100, axisWidth: 54 },
    read: "read_latency_us",
    write: "write_latency_us",
  },
];

export function Performance({ scope, id }: { scope: Scope; id?: string }) {
  const [name] = useChoice("range", RANGE_NAMES);
  const from = parseCount(useParameter("from"));
  const to = parseCount(useParameter("to"));
  const fixed = from !== undefined && to !== undefined && from < to ? { from, to } : undefined;
  const { query, samples } = useSamples(scope, id, fixed ?? { last: RANGES[name] });
  const error = useError(query);
  const [cursor, setCursor] = useState<number>();
  const charts = useMemo(
    () =>
      CHARTS.map(({ title, unit, read, write }) => {
        const series = [
          { label: "Read", values: samples.series[read] },
          { label: "Write", values: samples.series[write] },
        ];
        return { title, unit, series };
      }),
    [samples],
  );

  const choose = (range: RangeName) =>
    setParameters({ range: range === RANGE_NAMES[0] ? "" : range, from: "", to: "" });
  const select = (start: number, end: number) => {
    const last = Math.max(end, start + SELECTION_SECONDS_MIN);
    setParameters({ from: String(Math.floor(start)), to: String(Math.ceil(last)) }, { replace: false });
  };
  const caption = cursor ? dateTime(cursor) : fixed && `${dateTime(fixed.from)} to ${dateTime(fixed.to)}`;
  const aside = (
    <>
      <span className="muted figure">{caption}</span>
      <Segments label="Time range" value={fixed ? undefined : name} options={RANGE_LABELS} onChange={choose} />
    </>
  );
  return (
    <Panel title="Performance" aside={aside}>
      {error && !query.data ? (
        <Failure error={error} retry={query.refetch} />
      ) : (
        <div className="charts">
          {charts.map((chart) => (
            <Chart
              key={chart.title}
              {...chart}
              times={samples.times}
              from={samples.from}
              to={samples.to}
              isLoading={query.isPending}
              onSelect={select}
              onCursor={setCursor}
            />
          ))}
        </div>
      )}
    </Panel>
  );
}
