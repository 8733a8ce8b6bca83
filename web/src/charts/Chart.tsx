// One time-series chart with its legend. Charts on a page share the cursor; dragging selects a time range.

import { useEffect, useRef, useState } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { isDark } from "../lib/browser";
import { dateTime } from "../lib/format";
import { useStore } from "../lib/store";

/** How the values of a chart are written and divided into ticks. */
export interface Unit {
  format: (value: number | null | undefined) => string;
  /** Ticks are powers of two. */
  isBinary?: boolean;
  /** The top of the axis while all values are smaller. */
  floor: number;
  axisWidth: number;
}

interface ChartProps {
  title: string;
  unit: Unit;
  /** Unix seconds. */
  times: number[];
  series: { label: string; values: (number | null)[] }[];
  from: number;
  to: number;
  isLoading: boolean;
  onSelect: (from: number, to: number) => void;
  /** Reports the time under the cursor. */
  onCursor: (time: number | undefined) => void;
}

const HEIGHT = 176;
const POWERS_OF_TWO = Array.from({ length: 62 }, (_, exponent) => 2 ** exponent);

export function Chart(props: ChartProps) {
  const { title, unit, times, series, from, to, isLoading } = props;
  const element = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(undefined);
  const latest = useRef(props);
  const [cursor, setCursor] = useState<number | null>(null);
  const dark = useStore(isDark);

  useEffect(() => {
    latest.current = props;
  });

  useEffect(() => {
    const parent = element.current;
    if (!parent) return;
    const created = new uPlot(
      options(parent, () => latest.current, setCursor),
      dataOf(latest.current),
      parent,
    );
    const observer = new ResizeObserver(() => created.setSize({ width: parent.clientWidth, height: HEIGHT }));
    observer.observe(parent);
    plot.current = created;
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [dark, unit]);

  useEffect(() => plot.current?.setData(dataOf({ times, series })), [times, series, from, to]);

  const hasData = series.some(({ values }) => values.some((value) => value !== null));
  // The newest sample or two may still be on their way.
  const newest = (values: (number | null)[]) => values.slice(-3).findLast((value) => value !== null);
  return (
    <figure className="chart" aria-label={title}>
      <figcaption>
        <span>{title}</span>
        {series.map(({ label, values }) => (
          <span key={label} className="key">
            <span className="muted">{label}</span> {unit.format(cursor === null ? newest(values) : values[cursor])}
          </span>
        ))}
      </figcaption>
      <div className="plot" ref={element} />
      {!hasData && <p className="overlay">{isLoading ? "Loading…" : "No samples in this range"}</p>}
    </figure>
  );
}

function dataOf({ times, series }: Pick<ChartProps, "times" | "series">): uPlot.AlignedData {
  return [times, ...series.map(({ values }) => values)];
}

function options(parent: HTMLElement, props: () => ChartProps, setCursor: (index: number | null) => void) {
  const style = getComputedStyle(parent);
  const color = (name: string) => style.getPropertyValue(name);
  const { unit, series } = props();
  const axis = { stroke: color("--muted"), font: `11px ${style.fontFamily}`, ticks: { show: false }, gap: 6 };
  const result: uPlot.Options = {
    width: parent.clientWidth,
    height: HEIGHT,
    padding: [14, 14, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { setScale: false }, sync: { key: "page", setSeries: false } },
    scales: {
      x: { range: () => [props().from, props().to] },
      y: { range: (_plot, _min, max) => [0, Math.max((max || 0) * 1.08, unit.floor)] },
    },
    axes: [
      {
        ...axis,
        size: 26,
        space: (_plot, _axis, min, max) => (max - min < 280 ? 64 : 44),
        grid: { show: false },
        values: timeLabels,
      },
      {
        ...axis,
        size: unit.axisWidth,
        space: 26,
        incrs: unit.isBinary ? POWERS_OF_TWO : undefined,
        grid: { stroke: color("--line"), width: 1 },
        values: (_plot, ticks) => ticks.map((tick) => (tick === 0 ? "0" : unit.format(tick))),
      },
    ],
    series: [
      {},
      ...series.map((_, index) => {
        const stroke = color(`--series-${index + 1}`);
        return { stroke, fill: `${stroke}14`, width: 1.25, points: { show: false, filter: isolatedPoints, size: 3 } };
      }),
    ],
    hooks: {
      setCursor: [
        (plot) => {
          const index = plot.cursor.idx ?? null;
          setCursor(index);
          props().onCursor(index === null ? undefined : props().times[index]);
        },
      ],
      setSelect: [
        (plot) => {
          const { left, width } = plot.select;
          // The other charts mirror the selection, but have no event of their own.
          if (width > 8 && plot.cursor.event) {
            props().onSelect(plot.posToVal(left, "x"), plot.posToVal(left + width, "x"));
          }
          plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
        },
      ],
    },
  };
  return result;
}

/** The samples without a neighbor, which a line cannot show. */
function isolatedPoints(plot: uPlot, series: number): number[] {
  const values = Array.from(plot.data[series] ?? []);
  return values.flatMap((value, at) => (value != null && values[at - 1] == null && values[at + 1] == null ? at : []));
}

function timeLabels(_plot: uPlot, ticks: number[], _axis: number, _space: number, step: number): string[] {
  const [start, end] = step >= 28 * 86400 ? [0, 7] : step >= 86400 ? [5, 10] : [11, step >= 60 ? 16 : 19];
  return ticks.map((tick) => dateTime(tick).slice(start, end));
}
