// Table columns with the present I/O figures of each row.

import type { Schemas } from "../api/client";
import { type Scope, useRates } from "../api/queries";
import { bandwidth, latency, rate } from "../lib/format";
import { None } from "../ui/display";
import type { Column } from "../ui/Table";

type Item = Schemas["CurrentMetrics"];

/** `idOf` gives a row's id in the scope, or undefined for a row that has no figures. */
export function useRateColumns<T>(scope: Scope, idOf: (row: T) => string | number | undefined) {
  const rates = useRates(scope);
  const column = (title: string, width: number, text: (item: Item) => string): Column<T> => ({
    title,
    width,
    kind: "number",
    cell: (row) => {
      const id = idOf(row);
      if (id === undefined) return null;
      const item = rates?.get(String(id));
      return item && operations(item) > 0 ? text(item) : <None />;
    },
  });
  return {
    iops: column("IOPS", 70, (item) => rate(operations(item))),
    bandwidth: column("Bandwidth", 100, (item) => bandwidth(item.read_bytes_per_s + item.write_bytes_per_s)),
    latency: column("Latency", 80, (item) => {
      const total = item.read_iops * (item.read_latency_us ?? 0) + item.write_iops * (item.write_latency_us ?? 0);
      return latency(total / operations(item));
    }),
  };
}

function operations(item: Item): number {
  return item.read_iops + item.write_iops;
}
