// Arranges hosts and their disks by failure domain.

import type { Schemas } from "../../api/client";

export type Host = Schemas["Host"];
export type Server = Schemas["Server"];

/** A row of the tree: a location, a host or a disk. */
export interface Node {
  key: string;
  depth: number;
  level: Level | "host" | "disk";
  name: string;
  /** The disks at or below it. */
  servers: Server[];
  host?: Host;
  server?: Server;
}

export const LEVELS = ["site", "room", "row", "rack"] as const;
type Level = (typeof LEVELS)[number];

const collator = new Intl.Collator("en", { numeric: true });
const byName = (a: string, b: string) => collator.compare(a, b);

export function diskName(id: number): string {
  return `CS#${id}`;
}

/** The rows in order. A level that none of the hosts has is left out. */
export function treeOf(hosts: Host[], levels: readonly Level[] = LEVELS, depth = 0, prefix = ""): Node[] {
  const [level, ...lower] = levels;
  if (level === undefined) {
    return hosts
      .toSorted((a, b) => byName(a.name, b.name) || (a.servers[0]?.id ?? 0) - (b.servers[0]?.id ?? 0))
      .flatMap((host) => [
        { key: host.id, depth, level: "host", name: host.name, servers: host.servers, host },
        ...host.servers.map((server) => diskNode(server, depth + 1)),
      ]);
  }
  const names = [...new Set(hosts.map((host) => host[level]))].sort(byName);
  if (names.every((name) => name === "")) return treeOf(hosts, lower, depth, prefix);
  return names.flatMap((name) => {
    const members = hosts.filter((host) => host[level] === name);
    const key = `${prefix}/${level}=${name}`;
    const servers = members.flatMap((host) => host.servers);
    return [{ key, depth, level, name: name || "(not set)", servers }, ...treeOf(members, lower, depth + 1, key)];
  });
}

export function diskNode(server: Server, depth: number): Node {
  return { key: diskName(server.id), depth, level: "disk", name: diskName(server.id), servers: [server], server };
}

export function sum(servers: Server[], field: "used" | "capacity" | "chunks"): number {
  return servers.reduce((total, server) => total + server[field], 0);
}

export function isDown({ state }: Server): boolean {
  return state !== "active" && state !== "draining";
}
