// The disks that hold a volume, and the volumes that a disk holds.

import { type UseQueryResult, useInfiniteQuery } from "@tanstack/react-query";
import { Link } from "wouter";
import { type Schemas, api, call, useError, useLive } from "../../api/client";
import { diskUrl, volumeUrl } from "../../api/queries";
import { bytes, count, plural } from "../../lib/format";
import { Button } from "../../ui/Button";
import { None } from "../../ui/display";
import { Empty, Failure, Loaded, Panel, Skeleton } from "../../ui/layout";
import { State } from "../../ui/states";
import { type Column, type Columns, Table } from "../../ui/Table";
import { diskName } from "../hosts/tree";
import { type Volume, at } from "./dialogs";
import { Health } from "./Health";

/** Each answer reads chunk maps, so it is not repeated for every change. */
const PERIOD_MS = 10_000;

export function useDisks(volume: Volume) {
  const read = () => call(api.GET("/volumes/{volume}/disks", at(volume)));
  return useLive(["disks", volume.id, volume.replicas, volume.parent], ["servers"], read, {
    refetchInterval: PERIOD_MS,
    placeholderData: (last, query) => (query?.queryKey[1] === volume.id ? last : undefined),
  });
}

function shareColumns<T extends { share: Schemas["DiskShare"] }>(rows: T[]): (Column<T> | false)[] {
  const column = (title: string, key: keyof Schemas["DiskShare"]): Column<T> | false =>
    (key === "replicas" || rows.some(({ share }) => share[key] > 0)) && {
      title,
      width: 90,
      kind: "number",
      cell: ({ share }) => (share[key] > 0 ? count(share[key]) : <None />),
    };
  return [column("Replicas", "replicas"), column("Shards", "shards"), column("Rebuilding", "rebuilding")];
}

export function VolumeDisks({ query }: { query: UseQueryResult<Schemas["VolumeDisks"]> }) {
  const { chunks = 0, unhealthy_chunks: unhealthy = 0, partial } = query.data ?? {};
  const summary = `${unhealthy > 0 ? `${count(unhealthy)} of ` : ""}${plural(chunks, "chunk")}`;
  const notes = [unhealthy > 0 && " not healthy", partial && "; others were not examined"].filter(Boolean).join("");
  return (
    <Panel title="Disks" aside={chunks > 0 && <None>{summary + notes}</None>}>
      <Loaded query={query}>
        {({ disks }) => (
          <Table
            label="Disks"
            columns={[
              { title: "Disk", width: 110, cell: ({ id }) => <Link href={diskUrl(id)}>{diskName(id)}</Link> },
              { title: "Host", cell: ({ host }) => host },
              { title: "State", width: 120, cell: ({ state }) => <State state={state} /> },
              ...shareColumns(disks),
            ]}
            rows={disks}
            rowKey={({ id }) => id}
            empty={<Empty title="On no disk yet">A volume gets its chunks as it is written.</Empty>}
          />
        )}
      </Loaded>
    </Panel>
  );
}

/** The server searches the volumes in order, and answers with those that it has found after a short time. */
export function DiskVolumes({ id }: { id: number }) {
  const query = useInfiniteQuery({
    queryKey: ["disk-volumes", id],
    meta: { topics: ["servers"] },
    initialPageParam: undefined as string | undefined,
    queryFn: ({ pageParam: cursor }) =>
      call(api.GET("/servers/{id}/volumes", { params: { path: { id }, query: { cursor } } })),
    getNextPageParam: (page) => page.next_cursor,
  });
  const error = useError(query);
  const rows = query.data?.pages.flatMap(({ items }) => items);
  const columns: Columns<Schemas["ServerVolume"]> = [
    {
      title: "Volume",
      cell: (row) =>
        row.in_trash ? (
          <Link href="/trash">Volume {row.id} in the trash</Link>
        ) : (
          <Link href={volumeUrl(row.id)}>{row.name}</Link>
        ),
    },
    { title: "Health", width: 110, cell: ({ health }) => <Health health={health} /> },
    { title: "Size", width: 90, kind: "number", cell: ({ size }) => bytes(size) },
    ...shareColumns(rows ?? []),
  ];
  const empty = <Empty title={query.hasNextPage ? "No volume found so far" : "No volume has data on this disk"} />;
  return (
    <Panel title="Volumes">
      {rows && <Table label="Volumes" columns={columns} rows={rows} rowKey={(row) => row.id} empty={empty} />}
      {error ? <Failure error={error} retry={query.refetch} /> : !rows && <Skeleton />}
      {query.hasNextPage && (
        <footer>
          <Button quiet blocked={query.isFetching && "Searching…"} onClick={() => void query.fetchNextPage()}>
            Search the remaining volumes
          </Button>
        </footer>
      )}
    </Panel>
  );
}
