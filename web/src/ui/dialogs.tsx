// Actions: a button opens a dialog, which shows the equivalent command, makes the request and reports the result.

import { useQuery } from "@tanstack/react-query";
import { type FormEvent, Fragment, type ReactNode, useEffect, useId, useRef, useState } from "react";
import { ApiError, live, messageOf, refresh, useError } from "../api/client";
import { forgetUnanswered } from "../api/repeats";
import { type Precondition, type Seen, isChange, reread } from "../api/seen";
import { type Role, useMay } from "../api/session";
import { errorText } from "../lib/format";
import { Store, useStore } from "../lib/store";
import { Button, type ButtonProps, classes } from "./Button";
import { Copyable, Notice } from "./display";
import { StartedJobs } from "./StartedJobs";

const TOAST_MS = 5000;

// The dialog is kept apart from its button, so that it outlives the row from which it was opened.
const current = new Store<{ id: number; content: ReactNode } | undefined>(undefined);
const toasts = new Store<{ id: number; text: string }[]>([]);
let lastId = 0;

export function openDialog(content: ReactNode): void {
  forgetUnanswered();
  current.set({ id: ++lastId, content });
}

export function closeDialog(): void {
  current.set(undefined);
}

export function toast(text: string): void {
  const id = ++lastId;
  toasts.set([...toasts.get().slice(-2), { id, text }]);
  setTimeout(() => toasts.set(toasts.get().filter((other) => other.id !== id)), TOAST_MS);
}

/** Draws the open dialog and the recent results. */
export function Overlays() {
  const dialog = useStore(current);
  useEffect(() => closeDialog, []);
  return (
    <>
      <Fragment key={dialog?.id}>{dialog?.content}</Fragment>
      <div className="toasts" role="status">
        <StartedJobs onDone={toast} />
        {useStore(toasts).map(({ id, text }) => (
          <p key={id}>{text}</p>
        ))}
      </div>
    </>
  );
}

interface ActionProps extends Omit<ButtonProps, "onClick"> {
  /** The least role that may do this. For other users the button is disabled. */
  needs: Role;
  dialog: ReactNode;
}

export function Action({ needs, dialog, ...button }: ActionProps) {
  const blocked = useMay(needs) ? button.blocked : `This needs the role ${needs}.`;
  return <Button {...button} blocked={blocked} onClick={() => openDialog(dialog)} />;
}

interface DialogProps {
  title: string;
  children: ReactNode;
  footer?: ReactNode;
  onSubmit?: () => void;
}

export function Dialog({ title, children, footer, onSubmit }: DialogProps) {
  const id = useId();
  const element = useRef<HTMLDialogElement>(null);
  // Without a field the focus is on the harmless button. Close is not, beside a secret that is shown once.
  const first = footer ? "input, select, footer button" : "input, select, .command button, footer button";
  useEffect(() => {
    const opener = document.activeElement;
    element.current?.showModal();
    element.current?.querySelector<HTMLElement>(first)?.focus();
    return () => {
      if (opener instanceof HTMLElement) opener.focus();
    };
  }, [first]);
  const submit = (event: FormEvent) => {
    event.preventDefault();
    onSubmit?.();
  };
  return (
    <dialog ref={element} aria-labelledby={id} onClose={closeDialog}>
      <form onSubmit={submit}>
        <div className="content stack">
          <h2 id={id}>{title}</h2>
          {children}
        </div>
        <footer className="row">{footer ?? <Button onClick={closeDialog}>Close</Button>}</footer>
      </form>
    </dialog>
  );
}

/** Shows a result that has warnings in a dialog, which stays until it is read. It is what `run` returns. */
export function reportWarnings(title: string, warnings: string[], result?: string): undefined {
  openDialog(
    <Dialog title={title}>
      {result && <p>{result}</p>}
      {warnings.map((text) => (
        <Notice key={text} tone="warn">
          {errorText(text)}
        </Notice>
      ))}
    </Dialog>,
  );
}

interface ActionDialogProps {
  title: string;
  /** The text of the button that carries the action out. */
  submit: string;
  /** The command that does the same. */
  command: string;
  /**
   * Makes the request with the headers of `seen`, and returns a sentence about it unless it opens another dialog.
   * `query` confirms the loss that the server has listed for these values.
   */
  run: (headers: Precondition, query: { confirm?: true }) => Promise<string | undefined>;
  /** What the action applies to, as the page showed it. It is refused once that has changed. */
  seen?: Seen | Seen[] | false;
  /** The values of a form that edits something. It cannot be saved while they are those that it opened with. */
  edits?: unknown;
  /** What will be lost. It makes the action a destructive one. */
  loses?: ReactNode;
  /** A word that the user must type first. */
  confirmWord?: string;
  /** Why the action cannot be carried out yet. */
  blocked?: string | false | null;
  children?: ReactNode;
}

/** Reads the things when the dialog opens. `change` says so if they are no longer as they were seen. */
function useChange(seen: ActionDialogProps["seen"]): { change: string | false; isReading: boolean } {
  const read = async (): Promise<Precondition> => (seen ? reread(seen) : {});
  const query = useQuery({ ...live(["seen", seen], [], read, { enabled: Boolean(seen) }), gcTime: 0, staleTime: 0 });
  const error = useError(query);
  const hasChanged = Boolean(seen) && isChange(error);
  // Whoever looks again must find the present values, also on a page that does not follow them.
  useEffect(() => {
    if (hasChanged) refresh();
  }, [hasChanged]);
  return { change: hasChanged && messageOf(error), isReading: query.isLoading };
}

export function ActionDialog(props: ActionDialogProps) {
  const { title, submit, command, run, seen, edits, confirmWord, children } = props;
  const id = useId();
  const [typed, setTyped] = useState("");
  const [isRunning, setRunning] = useState(false);
  const [error, setError] = useState<string>();
  const [listed, setListed] = useState<{ values: string; loss: string }>();
  const values = JSON.stringify([command, edits]);
  const loss = listed?.values === values && listed.loss;
  const loses = loss || props.loses;
  const isConfirmed = confirmWord === undefined || typed === confirmWord;
  const [unedited] = useState(JSON.stringify(edits));
  const { change, isReading } = useChange(seen);
  const obstacle =
    (change && "It has changed.") ||
    props.blocked ||
    (edits !== undefined && JSON.stringify(edits) === unedited && "Nothing is changed yet.") ||
    (!isConfirmed && "Type the confirmation first.");
  const blocked = isRunning ? "Working…" : obstacle;
  // An action that failed halfway has changed its things itself, and its error says more.
  const problem = error || (!isRunning && change);

  const carryOut = async () => {
    const dialog = current.get();
    setRunning(true);
    setError(undefined);
    try {
      const result = await run(seen ? await reread(seen) : {}, loss ? { confirm: true } : {});
      if (current.get() === dialog) closeDialog();
      if (result) toast(result);
    } catch (failure) {
      if (current.get() !== dialog) {
        toast(`${title} failed. ${messageOf(failure)}`);
      } else if (failure instanceof ApiError && failure.needs === "confirm") {
        setListed({ values, loss: errorText(failure.message.replace(/; confirm with \S+$/, "")) });
        setError(`Nothing was changed yet. ${submit} again to agree.`);
      } else {
        setError(messageOf(failure));
      }
    }
    setRunning(false);
    refresh();
  };

  const footer = (
    <>
      <span id={id} className="muted" aria-busy={isReading || undefined}>
        {blocked}
      </span>
      <Button onClick={closeDialog}>{isRunning ? "Close" : "Cancel"}</Button>
      <button
        className={classes("button primary", Boolean(loses) && "danger")}
        aria-disabled={blocked ? true : undefined}
        aria-describedby={id}
      >
        {submit}
      </button>
    </>
  );
  return (
    <Dialog title={title} footer={footer} onSubmit={blocked ? undefined : () => void carryOut()}>
      {children}
      {loses && <Notice tone="bad">{loses}</Notice>}
      {confirmWord !== undefined && (
        <div className="field">
          <label htmlFor={`${id}-word`}>
            Type <code>{confirmWord}</code> to confirm
          </label>
          <input id={`${id}-word`} autoComplete="off" value={typed} onChange={(e) => setTyped(e.target.value)} />
        </div>
      )}
      <div role="group" aria-label="Command line">
        <p className="caption">The same on the command line</p>
        <Copyable text={command} />
      </div>
      {problem && (
        <div role="alert" className="notice bad" ref={(element) => element?.scrollIntoView({ block: "center" })}>
          {problem}
        </div>
      )}
    </Dialog>
  );
}
