// Buttons. One that cannot be used stays focusable and says why.

import { type ReactNode, type SyntheticEvent, useId, useState } from "react";

export interface ButtonProps {
  children: ReactNode;
  onClick?: () => void;
  /** Why the button cannot be used now. */
  blocked?: string | false | null;
  /** The accessible name, where the text alone does not say what the button acts on. */
  label?: string;
  primary?: boolean;
  danger?: boolean;
  quiet?: boolean;
}

export function Button({ children, onClick, blocked, label, primary, danger, quiet }: ButtonProps) {
  const id = useId();
  const [place, setPlace] = useState<{ top: number; right: number }>();
  const show = (event: SyntheticEvent) => {
    const box = event.currentTarget.getBoundingClientRect();
    if (blocked) setPlace({ top: box.bottom + 6, right: document.documentElement.clientWidth - box.right });
  };
  const hide = () => setPlace(undefined);
  return (
    <>
      <button
        type="button"
        className={classes("button", primary && "primary", danger && "danger", quiet && "quiet")}
        aria-label={label}
        aria-disabled={blocked ? true : undefined}
        aria-describedby={blocked ? id : undefined}
        onClick={blocked ? show : onClick}
        onMouseEnter={show}
        onFocus={show}
        onMouseLeave={hide}
        onBlur={hide}
        onKeyDown={hide}
      >
        {children}
      </button>
      {blocked && (
        <span id={id} role="tooltip" className="tooltip" hidden={!place} style={place}>
          {blocked}
        </span>
      )}
    </>
  );
}

interface SegmentsProps<T> {
  label: string;
  value: T | undefined;
  options: Record<T & string, string>;
  onChange: (value: T) => void;
}

/** A choice among a few values, all in view. */
export function Segments<T extends string>({ label, value, options, onChange }: SegmentsProps<T>) {
  return (
    <div className="segments" role="group" aria-label={label}>
      {(Object.keys(options) as T[]).map((option) => (
        <button key={option} type="button" aria-pressed={option === value} onClick={() => onChange(option)}>
          {options[option]}
        </button>
      ))}
    </div>
  );
}

export function classes(...names: (string | false | undefined)[]): string {
  return names.filter(Boolean).join(" ");
}
