// Lays out a volume's snapshots, their clones and its present state as a graph with one row for each.
//
// The line that leads to the present state stays in the first lane, however long it is. Only branches are indented.

import type { Schemas } from "../../api/client";

export type Snapshot = Schemas["SnapshotNode"];

type Thing =
  { kind: "snapshot"; snapshot: Snapshot } | { kind: "clone"; clone: Schemas["VolumeRef"] } | { kind: "now" };

export interface Row {
  key: string;
  thing: Thing;
  lane: number;
  /** Where the line to this row comes from. */
  above: "nothing" | "same lane" | "previous lane";
  /** True if its line goes on below it. */
  below: boolean;
  /** The lanes whose lines pass this row. */
  passing: number[];
}

/** `headId` is the snapshot that the volume's present content descends from. */
export function lineage(snapshots: Snapshot[], headId: number | undefined): Row[] {
  const byId = new Map(snapshots.map((snapshot) => [snapshot.id, snapshot]));
  const parentOf = (snapshot: Snapshot) => byId.get(snapshot.parent_id ?? -1);
  const children = new Map<Snapshot | undefined, Snapshot[]>();
  for (const snapshot of snapshots.toSorted((a, b) => a.created_ns - b.created_ns || a.id - b.id)) {
    children.set(parentOf(snapshot), [...(children.get(parentOf(snapshot)) ?? []), snapshot]);
  }
  const head = byId.get(headId ?? -1);
  const trunk = new Set<Snapshot>();
  for (let at = head; at; at = parentOf(at)) trunk.add(at);

  /** The snapshot's branches, and what continues its own line. */
  const successors = (snapshot: Snapshot): [Thing[], Thing | undefined] => {
    const all = children.get(snapshot) ?? [];
    const next = snapshot === head ? undefined : (all.find((child) => trunk.has(child)) ?? all.at(-1));
    const clones = snapshot.clones.map((clone): Thing => ({ kind: "clone", clone }));
    const branches = [...clones, ...all.filter((child) => child !== next).map(thingOf)];
    return [branches, snapshot === head ? { kind: "now" } : next && thingOf(next)];
  };

  const rows: Row[] = [];
  const addLine = (first: Thing, lane: number, above: Row["above"], passing: number[]) => {
    for (let thing: Thing | undefined = first; thing; above = "same lane") {
      const [branches, next]: [Thing[], Thing?] = thing.kind === "snapshot" ? successors(thing.snapshot) : [[]];
      rows.push({ key: keyOf(thing), thing, lane, above, below: branches.length > 0 || next !== undefined, passing });
      branches.forEach((branch, index) => {
        const goesOn = next !== undefined || index < branches.length - 1;
        addLine(branch, lane + 1, "previous lane", goesOn ? [...passing, lane] : passing);
      });
      thing = next;
    }
  };
  const roots = (children.get(undefined) ?? []).toSorted((a, b) => Number(trunk.has(a)) - Number(trunk.has(b)));
  roots.forEach((root) => addLine(thingOf(root), 0, "nothing", []));
  if (!head) addLine({ kind: "now" }, 0, "nothing", []);
  return rows;
}

function thingOf(snapshot: Snapshot): Thing {
  return { kind: "snapshot", snapshot };
}

function keyOf(thing: Thing): string {
  return thing.kind === "now" ? "now" : `${thing.kind} ${thing.kind === "clone" ? thing.clone.id : thing.snapshot.id}`;
}
