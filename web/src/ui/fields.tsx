// Labelled inputs for dialogs, and the search box of lists.

import { type ReactNode, useEffect, useId, useRef, useState } from "react";
import { setParameters, useParameter } from "../lib/browser";

/** A value and its setter, as `useField` returns them. */
export interface Bound<T> {
  value: T;
  onChange: (value: T) => void;
}

export function useField(initial: string): Bound<string>;
export function useField(initial: boolean): Bound<boolean>;
export function useField<T>(initial: T): Bound<T>;
export function useField<T>(initial: T): Bound<T> {
  const [value, onChange] = useState(initial);
  return { value, onChange };
}

interface TextProps extends Bound<string> {
  label: string;
  hint?: ReactNode;
  /** What is wrong with the value. It is shown once something has been typed. */
  error?: string | false;
  placeholder?: string;
  type?: "text" | "password";
  autoComplete?: string;
  autoFocus?: boolean;
  /** Values to offer. */
  suggestions?: string[];
}

export function TextField({ label, hint, error, value, onChange, suggestions, ...input }: TextProps) {
  const id = useId();
  const problem = value !== "" && error;
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      <input
        id={id}
        value={value}
        onChange={(event) => onChange(event.target.value)}
        aria-invalid={problem ? true : undefined}
        aria-describedby={problem || hint ? `${id}-hint` : undefined}
        list={suggestions && `${id}-list`}
        autoComplete="off"
        spellCheck={false}
        {...input}
      />
      {suggestions && (
        <datalist id={`${id}-list`}>
          {suggestions.map((text) => (
            <option key={text} value={text} />
          ))}
        </datalist>
      )}
      {(problem || hint) && (
        <small id={`${id}-hint`} className={problem ? "error" : undefined}>
          {problem || hint}
        </small>
      )}
    </div>
  );
}

interface SelectProps<T> extends Bound<T> {
  label: string;
  hint?: ReactNode;
  /** Values, or pairs of a value and its text. */
  options: readonly (T | readonly [T, string])[];
}

export function SelectField<T extends string>({ label, hint, value, onChange, options }: SelectProps<T>) {
  const id = useId();
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      <select id={id} value={value} onChange={(event) => onChange(event.target.value as T)}>
        {options.map((option) => {
          const [key, text] = typeof option === "string" ? [option, option] : option;
          return (
            <option key={key} value={key}>
              {text}
            </option>
          );
        })}
      </select>
      {hint && <small>{hint}</small>}
    </div>
  );
}

export function Checkbox({ label, value, onChange }: Bound<boolean> & { label: string }) {
  return (
    <label className="row">
      <input type="checkbox" checked={value} onChange={(event) => onChange(event.target.checked)} />
      {label}
    </label>
  );
}

/** Fields side by side. */
export function Fields({ children }: { children: ReactNode }) {
  return <div className="fields">{children}</div>;
}

const TYPING_PAUSE_MS = 150;

interface SearchProps {
  name: string;
  label: string;
  resets?: string;
  /** Spaces around the text count, as they do in the key of an object. */
  exact?: boolean;
}

/** A search box whose text is the URL's parameter `name`. Typing removes the parameter `resets`. */
export function Search({ name, label, resets, exact }: SearchProps) {
  const value = useParameter(name);
  const [draft, setDraft] = useState<string>();
  const [typed, setTyped] = useState("");
  const timer = useRef<number>(undefined);
  useEffect(() => () => clearTimeout(timer.current), []);
  const type = (text: string) => {
    setDraft(text);
    setTyped(text);
    clearTimeout(timer.current);
    timer.current = window.setTimeout(() => {
      setParameters({ [name]: exact ? text : text.trim(), ...(resets && { [resets]: "" }) });
      setDraft(undefined);
    }, TYPING_PAUSE_MS);
  };
  return (
    <input
      type="search"
      aria-label={label}
      placeholder={label}
      spellCheck={false}
      value={draft ?? (!exact && typed.trim() === value ? typed : value)}
      onChange={(event) => type(event.target.value)}
    />
  );
}
