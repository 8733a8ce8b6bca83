// Tables. `VirtualTable` draws only the rows in view.

import { type CSSProperties, type Key, type KeyboardEvent, type ReactNode, useEffect, useState } from "react";
import { Button, classes } from "./Button";

export interface Column<T> {
  title: string;
  /** Shown in place of the title. */
  heading?: ReactNode;
  cell: (row: T) => ReactNode;
  /** In pixels. Columns without a width share the rest. */
  width?: number;
  kind?: "number" | "actions" | "wrap" | "select";
  /** Makes the heading a button that sorts. */
  sort?: { direction: "ascending" | "descending" | undefined; toggle: () => void };
}

/** `false` leaves a column out. */
export type Columns<T> = (Column<T> | false)[];

const FLEXIBLE_WIDTH_MIN = 110;
/** The height of `td` in components.css. */
const ROW_HEIGHT = 36;
/** Rows drawn above and below the visible ones. */
const OVERSCAN = 10;
/** Rows that a plain table draws before it asks. */
const ROWS_AT_ONCE = 500;

interface TableProps<T> {
  label: string;
  columns: Columns<T>;
  rows: readonly T[];
  rowKey: (row: T) => Key;
  rowClass?: (row: T) => string | undefined;
  empty: ReactNode;
  /** On a phone every row becomes a block, so that nothing is off screen. With this, its values get no headings. */
  stacked?: boolean;
}

export function Table<T>({ label, columns: all, rows, rowKey, rowClass, empty, stacked }: TableProps<T>) {
  const [shown, setShown] = useState(ROWS_AT_ONCE);
  if (rows.length === 0) return empty;
  const columns = all.filter((column) => column !== false);
  return (
    <>
      <div className={stacked ? "scroll stacked" : "scroll stacked labelled"}>
        <table aria-label={label} style={{ minWidth: widthOf(columns) }} onKeyDown={moveBetweenRows}>
          <Head columns={columns} />
          <tbody>
            {rows.slice(0, shown).map((row) => (
              <tr key={rowKey(row)} className={rowClass?.(row)}>
                {cells(columns, row)}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {rows.length > shown && (
        <footer>
          <Button quiet onClick={() => setShown(shown + ROWS_AT_ONCE)}>
            Show more ({rows.length - shown} left)
          </Button>
        </footer>
      )}
    </>
  );
}

interface VirtualProps<T> {
  label: string;
  columns: Columns<T>;
  total: number;
  /** The row at an index, or undefined while it is loading. */
  rowAt: (index: number) => T | undefined;
  rowKey: (row: T) => Key;
  /** Reports the indexes that are drawn, as a half-open range. */
  onRange: (start: number, end: number) => void;
}

export function VirtualTable<T>({ label, columns: all, total, rowAt, rowKey, onRange }: VirtualProps<T>) {
  const [topRow, setTopRow] = useState(0);
  const columns = all.filter((column) => column !== false);
  const [fitting] = useState(() => Math.ceil(Math.max(screen.height, innerHeight) / ROW_HEIGHT));
  const end = Math.min(total, topRow + fitting + OVERSCAN);
  const start = Math.max(0, Math.min(topRow, total - fitting) - OVERSCAN);
  useEffect(() => onRange(start, end), [onRange, start, end]);
  const gap = (rows: number) =>
    rows > 0 && (
      <tr className="gap" aria-hidden style={{ height: rows * ROW_HEIGHT }}>
        <td colSpan={columns.length} />
      </tr>
    );
  return (
    <div
      className="scroll virtual"
      role="group"
      aria-label={`${label}, scrollable`}
      tabIndex={0}
      onScroll={(event) => setTopRow(Math.floor(event.currentTarget.scrollTop / ROW_HEIGHT))}
    >
      <table
        aria-label={label}
        aria-rowcount={total + 1}
        style={{ minWidth: widthOf(columns) }}
        onKeyDown={moveBetweenRows}
      >
        <Head columns={columns} />
        <tbody>
          {gap(start)}
          {Array.from({ length: end - start }, (_, offset) => {
            const index = start + offset;
            const row = rowAt(index);
            // A click that began on one row must not end on another that has taken its place.
            const key = `${index}/${row === undefined ? "" : rowKey(row)}`;
            return (
              <tr key={key} aria-rowindex={index + 2}>
                {row === undefined ? (
                  <td colSpan={columns.length}>
                    <span className="bone" />
                  </td>
                ) : (
                  cells(columns, row)
                )}
              </tr>
            );
          })}
          {gap(total - end)}
        </tbody>
      </table>
    </div>
  );
}

function Head<T>({ columns }: { columns: Column<T>[] }) {
  return (
    <thead>
      <tr>
        {columns.map(({ title, heading, width, kind, sort }) => (
          <th key={title} scope="col" className={kind} style={{ width }} aria-sort={sort?.direction}>
            {sort ? (
              <button type="button" onClick={sort.toggle}>
                {title}
                {sort.direction && <span aria-hidden>{sort.direction === "ascending" ? " ↑" : " ↓"}</span>}
              </button>
            ) : (
              (heading ?? <span className={kind === "actions" ? "hidden-label" : undefined}>{title}</span>)
            )}
          </th>
        ))}
      </tr>
    </thead>
  );
}

function cells<T>(columns: Column<T>[], row: T): ReactNode {
  return columns.map(({ title, kind, width, cell }) => (
    <td
      key={title}
      className={classes(kind, width === undefined && "flexible")}
      style={{ "--width": width && `${width}px` } as CSSProperties}
      data-label={title}
      onMouseEnter={kind ? undefined : revealClippedText}
    >
      {cell(row)}
    </td>
  ));
}

function revealClippedText({ currentTarget: cell }: { currentTarget: HTMLElement }): void {
  cell.title = cell.scrollWidth > cell.clientWidth ? cell.innerText : "";
}

function widthOf<T>(columns: Column<T>[]): number {
  return columns.reduce((sum, column) => sum + (column.width ?? FLEXIBLE_WIDTH_MIN), 0);
}

/** The up and down arrows move the focus to the nearest row that has a link or a button. */
function moveBetweenRows(event: KeyboardEvent): void {
  if (event.key !== "ArrowDown" && event.key !== "ArrowUp") return;
  const next = (row?: Element | null) =>
    event.key === "ArrowDown" ? row?.nextElementSibling : row?.previousElementSibling;
  for (let row = next((event.target as Element).closest("tr")); row; row = next(row)) {
    const target = row.querySelector<HTMLElement>(event.target instanceof HTMLInputElement ? "input" : "a, button");
    if (target) {
      event.preventDefault();
      target.focus();
      return;
    }
  }
}
