// The list of volumes. The server searches and sorts; the browser holds only the pages near the rows in view.

import { keepPreviousData, useQueries, useQuery } from "@tanstack/react-query";
import { useCallback, useState } from "react";
import { Link } from "wouter";
import { api, call, live, messageOf } from "../../api/client";
import { GAUGE_PERIOD_MS, clientUrl, useClients, volumeUrl } from "../../api/queries";
import { useSeesCluster } from "../../api/session";
import { useRateColumns } from "../../charts/rates";
import { setParameters, useChoice, useParameter, useSettled, windowWidth } from "../../lib/browser";
import { bytes, listText, parseList, plural } from "../../lib/format";
import { useStore } from "../../lib/store";
import { Button } from "../../ui/Button";
import { Action, toast } from "../../ui/dialogs";
import { None, When } from "../../ui/display";
import { Search } from "../../ui/fields";
import { Empty, Loaded, Page, Panel, Tabs } from "../../ui/layout";
import { SELECTED_MAX, useSelectColumn, useSelection } from "../../ui/selection";
import { type Columns, VirtualTable } from "../../ui/Table";
import { VolumeActions } from "./bulk";
import { CreateVolume, type Volume } from "./dialogs";
import { Health } from "./Health";
import { ImportAction } from "./images";
import { tagText } from "./settings";

export function VolumeTabs() {
  const ofCluster = {
    "/templates": "Templates",
    "/attachments": "Attachments",
    "/quotas": "Directory quotas",
    "/arrivals": "Arriving",
    "/damage": "Lost data",
  };
  const tabs = { "/volumes": "Volumes", ...(useSeesCluster() && ofCluster), "/trash": "Trash" };
  return <Tabs label="Volumes and templates" tabs={tabs} />;
}

const USED =
  "At most this much, with its snapshots and before replication. A chunk counts in full from its first write.";

/** The used space of a volume, written alike wherever it appears. */
export function Used({ bytes: used }: { bytes: number | undefined }) {
  return <span title={USED}>{used ? `≤ ${bytes(used)}` : bytes(used)}</span>;
}

const PAGE_SIZE = 200;
/** While the scroll bar is dragged, pages that only pass by are not requested. */
const SCROLL_PAUSE_MS = 40;

type Sort = "name" | "size" | "created";

interface Filter {
  search?: string;
  tag: string[];
  sort: Sort;
  order: "asc" | "desc";
}

function pageQuery(filter: Filter, page: number) {
  const query = { ...filter, all: false, offset: page * PAGE_SIZE, limit: PAGE_SIZE };
  const read = async () => ({ filter, ...(await call(api.GET("/volumes", { params: { query } }))) });
  // Health changes without an event.
  return {
    ...live(["volumes", query], ["volumes", "servers"], read, { refetchInterval: GAUGE_PERIOD_MS }),
    gcTime: 30_000,
  };
}

export function Volumes() {
  const [sort] = useChoice("sort", ["name", "size", "created"]);
  const [order] = useChoice("order", ["asc", "desc"]);
  const search = useParameter("search") || undefined;
  const tag = parseList(useParameter("tag"));
  const first = useQuery({ ...pageQuery({ search, tag, sort, order }, 0), placeholderData: keepPreviousData });
  const selection = useSelection<Volume>(JSON.stringify([search, tag]));
  const selectAll = () => {
    const query = { search, tag, sort, order, all: false, health: false, limit: SELECTED_MAX };
    call(api.GET("/volumes", { params: { query } })).then(
      ({ items, next_cursor: more }) => {
        selection.set(items);
        if (more) toast(`Only the first ${plural(items.length, "volume")} are selected.`);
      },
      (error: unknown) => toast(messageOf(error)),
    );
  };
  const all = { total: first.data?.total ?? 0, select: selectAll };
  const columns = [useSelectColumn(selection, (volume: Volume) => volume, all), ...useColumns(sort, order)];
  const create = (
    <Action needs="operator" primary dialog={<CreateVolume />}>
      Create volume
    </Action>
  );
  const isFiltered = search !== undefined || tag.length > 0;
  return (
    <Page
      title="Volumes"
      actions={
        <>
          <ImportAction />
          {create}
        </>
      }
    >
      <VolumeTabs />
      <div className="row">
        <Search name="search" label="Search by name" />
        <Search name="tag" label="Filter by tag: KEY=VALUE" />
        <span className="muted push" role="status">
          {first.data && plural(first.data.total ?? 0, isFiltered ? "matching volume" : "volume")}
        </span>
      </div>
      <Panel>
        <Loaded query={first}>
          {({ filter, total }) =>
            total ? (
              <Rows key={JSON.stringify(filter)} filter={filter} total={total} columns={columns} />
            ) : isFiltered ? (
              <Empty
                title="No volume matches"
                action={<Button onClick={() => setParameters({ search: "", tag: "" })}>Clear the filters</Button>}
              />
            ) : (
              <Empty title="No volumes yet">A volume is a block device that uses space only as it is written.</Empty>
            )
          }
        </Loaded>
      </Panel>
      <VolumeActions selection={selection} />
    </Page>
  );
}

function Rows({ filter, total, columns }: { filter: Filter; total: number; columns: Columns<Volume> }) {
  const [firstPage, setFirstPage] = useState(0);
  const onRange = useCallback((start: number) => setFirstPage(Math.floor(start / PAGE_SIZE)), []);
  const settled = useSettled(firstPage, SCROLL_PAUSE_MS);
  const numbers = [settled - 1, settled, settled + 1].filter((page) => page >= 0 && page * PAGE_SIZE < total);
  const pages = useQueries({ queries: numbers.map((page) => pageQuery(filter, page)) });
  const rowAt = (index: number) =>
    pages[numbers.indexOf(Math.floor(index / PAGE_SIZE))]?.data?.items[index % PAGE_SIZE];
  return (
    <VirtualTable
      label="Volumes"
      columns={columns}
      total={total}
      rowAt={rowAt}
      rowKey={({ id }) => id}
      onRange={onRange}
    />
  );
}

function useColumns(sort: Sort, order: Filter["order"]): Columns<Volume> {
  const clients = new Map(useClients().data?.map((client) => [client.id, client]));
  const seesCluster = useSeesCluster();
  const rates = useRateColumns<Volume>("volume", ({ id }) => id);
  // Columns give way to the name, which needs 250 pixels for 60 characters.
  const width = useStore(windowWidth);
  const isMedium = width >= 1200;
  const isWide = width >= 1440;
  const by = (key: Sort) => {
    const isDescending = key === sort ? order === "asc" : key !== "name";
    return {
      direction: key !== sort ? undefined : order === "asc" ? ("ascending" as const) : ("descending" as const),
      toggle: () => setParameters({ sort: key === "name" ? "" : key, order: isDescending ? "desc" : "" }),
    };
  };
  return [
    {
      title: "Name",
      sort: by("name"),
      width: width < 1700 ? 270 : undefined,
      cell: ({ id, name }) => (
        <div className="two-lines" title={name}>
          <Link href={volumeUrl(id)}>{name}</Link>
        </div>
      ),
    },
    { title: "Health", width: 96, cell: ({ health }) => <Health health={health} /> },
    { title: "Size", sort: by("size"), width: 76, kind: "number", cell: ({ size }) => bytes(size) },
    isMedium && { title: "Used", width: 92, kind: "number", cell: ({ used }) => <Used bytes={used} /> },
    isWide && { title: "Replicas", width: 84, cell: ({ replicas, encoding }) => encoding ?? replicas },
    {
      title: "Tags",
      cell: ({ tags }) => (
        <div className="two-lines" title={Object.entries(tags).map(tagText).join(", ")}>
          <Tags tags={tags} />
        </div>
      ),
    },
    {
      title: "In use by",
      width: 104,
      cell: ({ holder }) => {
        const client = holder && clients.get(holder.client);
        if (client) return <Link href={clientUrl(client.id)}>{client.host}</Link>;
        return holder ? `CL#${holder.client}` : <None />;
      },
    },
    seesCluster && isMedium && rates.iops,
    seesCluster && isWide && rates.bandwidth,
    (isMedium || sort === "created") && {
      title: "Created",
      sort: by("created"),
      width: 110,
      kind: "number",
      cell: (row) => <When seconds={row.created_ns / 1e9} />,
    },
  ];
}

/** Each tag leads to the volumes that have it. Those of users come before Cairn's own. */
export function Tags({ tags }: { tags: Volume["tags"] }) {
  const rank = ([key]: [string, string]) => Number(key.startsWith("cairn."));
  return Object.entries(tags)
    .sort((a, b) => rank(a) - rank(b))
    .map(tagText)
    .map((tag) => (
      <Link key={tag} className="badge" href={`/volumes?${new URLSearchParams({ tag: listText([tag]) })}`}>
        {tag}
      </Link>
    ));
}
