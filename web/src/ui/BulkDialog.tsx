// One action on several things. Each gets a request of its own, so a failure does not stop the others.

import { type ReactNode, useState } from "react";
import { messageOf } from "../api/client";
import { count, plural, sentence } from "../lib/format";
import { ActionDialog, Dialog, openDialog } from "./dialogs";
import { Notice } from "./display";

const REQUESTS_IN_FLIGHT_MAX = 4;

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
  run: (item: T) => Promise<string[] | undefined>;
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

export function BulkDialog<T extends { id: number; name: string }>(props: BulkProps<T>) {
  const { noun, done, items, command, run, onDone, children, ...dialog } = props;
  const [finished, setFinished] = useState<number>();
  const runAll = async () => {
    const outcomes: Outcome<T>[] = [];
    const queue = items.entries();
    const work = async () => {
      for (const [index, item] of queue) {
        outcomes[index] = await run(item).then(
          (warnings) => ({ item, warnings: warnings ?? [] }),
          (error: unknown) => ({ item, failure: messageOf(error), warnings: [] }),
        );
        setFinished((number = 0) => number + 1);
      }
    };
    await Promise.all(Array.from({ length: REQUESTS_IN_FLIGHT_MAX }, work));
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

export function Names({ items }: { items: { id: number; name: string }[] }) {
  return (
    <ul className="names" aria-label="Selected" tabIndex={0}>
      {items.map(({ id, name }) => (
        <li key={id}>{name}</li>
      ))}
    </ul>
  );
}

function Report(props: { title: string; result: string; outcomes: Outcome<{ id: number; name: string }>[] }) {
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
