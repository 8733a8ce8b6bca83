// Rows that are selected for a common action.

import { type ReactNode, useState } from "react";
import { count } from "../lib/format";
import { Button } from "./Button";
import { toast } from "./dialogs";
import type { Column } from "./Table";

/** Each selected row costs a request. */
export const SELECTED_MAX = 1000;

export interface Item {
  id: number | string;
  name: string;
}

export interface Selection<T> {
  items: T[];
  has: (item: T) => boolean;
  set: (items: T[]) => void;
  /** Deselects these, whatever has been selected since. */
  remove: (items: Item[]) => void;
}

/** The selection is emptied when `scope` changes, so that no action meets a row that a filter hides. */
export function useSelection<T extends Item>(scope: string): Selection<T> {
  const [state, setState] = useState({ scope, items: [] as T[] });
  if (state.scope !== scope) setState({ scope, items: [] });
  const ids = new Set(state.items.map(({ id }) => id));
  return {
    items: state.items,
    has: ({ id }) => ids.has(id),
    set: (items) => {
      if (items.length > SELECTED_MAX) toast(`At most ${count(SELECTED_MAX)} rows can be selected.`);
      setState((now) => (now.scope === scope ? { scope, items: items.slice(0, SELECTED_MAX) } : now));
    },
    remove: (gone) =>
      setState((now) => ({ ...now, items: now.items.filter((item) => !gone.some(({ id }) => id === item.id)) })),
  };
}

/** A column of check boxes. `itemOf` is undefined for a row without one. */
export function useSelectColumn<Row, T extends Item>(
  selection: Selection<T>,
  itemOf: (row: Row) => T | undefined,
  all: { total: number; select: () => void },
): Column<Row> {
  const { items, has, set, remove } = selection;
  const heading = (
    <input
      type="checkbox"
      aria-label="Select all"
      checked={items.length > 0}
      ref={(box) => {
        if (box) box.indeterminate = items.length > 0 && items.length < all.total;
      }}
      onChange={() => (items.length > 0 ? set([]) : all.select())}
    />
  );
  const cell = (row: Row) => {
    const item = itemOf(row);
    return (
      item && (
        <input
          type="checkbox"
          aria-label={`Select ${item.name}`}
          checked={has(item)}
          onChange={() => (has(item) ? remove([item]) : set([...items, item]))}
        />
      )
    );
  };
  return { title: "Selected", kind: "select", width: 38, heading, cell };
}

/** The actions on the selected rows. It floats over the page, so that no row moves when it appears. */
export function SelectionBar<T>({ selection, children }: { selection: Selection<T>; children: ReactNode }) {
  if (selection.items.length === 0) return null;
  return (
    <div className="selection row" role="group" aria-label="Selection">
      <strong role="status">{count(selection.items.length)} selected</strong>
      {children}
      <Button quiet onClick={() => selection.set([])}>
        Clear
      </Button>
    </div>
  );
}
