// One action on several things. Each gets a request of its own, so a failure does not stop the others.

import { type ReactNode, createContext, useContext, useState } from "react";
import { messageOf } from "../api/client";
import { type Precondition, type Seen, inTurn, isChange, reread, useOnce } from "../api/seen";
import { count, plural, sentence } from "../lib/format";
import { ActionDialog, Dialog, openDialog } from "./dialogs";
import { Notice } from "./display";
import { Skeleton } from "./layout";
import type { Item } from "./selection";

/** The selected items that have changed since, and are not part of the action. */
const LeftOut = createContext<Item[]>([]);

interface BulkProps<T> {
  title: string;
  submit: string;
  /** What the items are, in the singular. */
  noun: string;
  /** Starts the sentence about the result, as in `Deleted`. */
  done: string;
  items: T[];
  command: (item: T) => string;
  /** Makes the request for one item, and returns its warnings. */
  run: (item: T, headers: Precondition) => Promise<string[] | undefined>;
  /** What the person saw of an item. Its request fails once that has changed. */
  seen?: (item: T) => Seen;
  /** Gets the items for which it has succeeded. */
  onDone: (items: T[]) => void;
  loses?: ReactNode;
  confirmWord?: string;
  blocked?: string | false | null;
  children?: ReactNode;
}

interface Outcome<T> {
  item: T;
  failure?: string;
  warnings: string[];
}

export function BulkDialog<T extends Item>(props: BulkProps<T>) {
  const { noun, done, items, command, run, seen, onDone, children, ...dialog } = props;
  const [finished, setFinished] = useState<number>();
  const runAll = async () => {
    const outcomes = await inTurn(items, async (item): Promise<Outcome<T>> => {
      try {
        return { item, warnings: (await run(item, seen ? await reread(seen(item)) : {})) ?? [] };
      } catch (error) {
        return { item, failure: messageOf(error), warnings: [] };
      } finally {
        setFinished((number = 0) => number + 1);
      }
    });
    const succeeded = outcomes.filter(({ failure }) => !failure).map(({ item }) => item);
    onDone(succeeded);
    const share = succeeded.length < items.length ? `${count(succeeded.length)} of ` : "";
    const result = `${done} ${share}${plural(items.length, noun)}.`;
    if (outcomes.every(({ failure, warnings }) => !failure && warnings.length === 0)) return result;
    openDialog(<Report title={dialog.title} result={result} outcomes={outcomes} />);
    return undefined;
  };
  return (
    <ActionDialog {...dialog} command={items.map(command).join("\n")} run={runAll}>
      <Names items={items} />
      {children}
      {finished !== undefined && (
        <p role="status" className="muted">
          {count(finished)} of {count(items.length)} finished. The others go on if you close this dialog.
        </p>
      )}
    </ActionDialog>
  );
}

interface RereadProps<T> {
  items: T[];
  seen: (item: T) => Seen;
  /** Gets the items that have changed. */
  onChanged: (items: T[]) => void;
  /** The dialog for the others. */
  dialog: (items: T[]) => ReactNode;
}

/** Reads the selected items again before their dialog opens, and leaves out those that have changed. */
export function Reread<T extends Item>({ items, seen, onChanged, dialog }: RereadProps<T>) {
  const { data: changed, error } = useOnce(async () => {
    const found = await inTurn(items, (item) =>
      reread(seen(item)).then(
        (): T[] => [],
        (failure: unknown): T[] => {
          if (isChange(failure)) return [item];
          throw failure;
        },
      ),
    );
    const all = ([] as T[]).concat(...found);
    onChanged(all);
    return all;
  });
  const same = items.filter((item) => !changed?.includes(item));
  if (changed && same.length > 0) return <LeftOut value={changed}>{dialog(same)}</LeftOut>;
  return (
    <Dialog title={changed ? "Nothing is left of the selection" : "Reading the selection"}>
      {changed && <Changed items={changed} />}
      {!changed && (error ? <Notice tone="bad">{messageOf(error)}</Notice> : <Skeleton />)}
    </Dialog>
  );
}

function Changed({ items }: { items: Item[] }) {
  return (
    <Notice tone="warn">
      Changed or gone since you selected them, and left out: {items.map(({ name }) => name).join(", ")}
    </Notice>
  );
}

export function Names({ items }: { items: Item[] }) {
  const leftOut = useContext(LeftOut);
  return (
    <>
      <ul className="names" aria-label="Selected" tabIndex={0}>
        {items.map(({ id, name }) => (
          <li key={id}>{name}</li>
        ))}
      </ul>
      {leftOut.length > 0 && <Changed items={leftOut} />}
    </>
  );
}

function Report(props: { title: string; result: string; outcomes: Outcome<Item>[] }) {
  const list = (tone: "bad" | "warn", label: string, textOf: (outcome: Outcome<unknown>) => string | undefined) => {
    const rows = props.outcomes.filter(textOf);
    return (
      rows.length > 0 && (
        <Notice tone={tone}>
          <strong>{label}</strong>
          <ul aria-label={label}>
            {rows.map((outcome) => (
              <li key={outcome.item.id}>
                <strong>{outcome.item.name}:</strong> {textOf(outcome)}
              </li>
            ))}
          </ul>
        </Notice>
      )
    );
  };
  return (
    <Dialog title={props.title}>
      <p role="status">{props.result}</p>
      {list("bad", "Failed, and still selected", ({ failure }) => failure)}
      {list("warn", "Done, with warnings", ({ warnings }) => warnings.map(sentence).join(" "))}
    </Dialog>
  );
}
