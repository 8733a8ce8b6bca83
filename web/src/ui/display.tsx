// Small parts that show one value.

import { Fragment, type ReactNode, useRef, useState } from "react";
import { clock } from "../lib/browser";
import { NONE, dateTime, duration, timeZone } from "../lib/format";
import { useStore } from "../lib/store";
import { Button, classes } from "./Button";

export type Tone = "ok" | "busy" | "warn" | "bad" | "idle";

export function Status({ tone, children }: { tone: Tone; children: ReactNode }) {
  return <span className={`status ${tone}`}>{children}</span>;
}

export function Badge({ tone, children }: { tone?: Tone; children: ReactNode }) {
  return <span className={classes("badge", tone)}>{children}</span>;
}

export function Notice({ tone, children }: { tone?: Tone; children: ReactNode }) {
  return <div className={classes("notice", tone)}>{children}</div>;
}

export function None({ children = NONE }: { children?: ReactNode }) {
  return <span className="muted">{children}</span>;
}

interface MeterProps {
  label: string;
  value: number;
  total: number;
  /** A full bar is good news, so it does not turn amber and red. */
  progress?: boolean;
}

export function Meter({ label, value, total, progress }: MeterProps) {
  const share = total > 0 ? Math.min(100, (100 * value) / total) : 0;
  const percent = Math.floor(share);
  const tone = !progress && (share >= 90 ? "bad" : share >= 80 && "warn");
  return (
    <div className="row">
      <div
        className={classes("meter", tone)}
        role={progress ? "progressbar" : "meter"}
        aria-label={label}
        aria-valuenow={percent}
      >
        <div style={{ width: `${share}%` }} />
      </div>
      <span className="percent">{percent}%</span>
    </div>
  );
}

type Pairs = Record<string, ReactNode>;

/** Names and values in two columns. Pairs without a value are left out. */
export function Facts({ children }: { children: Pairs }) {
  return (
    <dl className="facts">
      {present(children).map(([name, value]) => (
        <Fragment key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </Fragment>
      ))}
    </dl>
  );
}

/** A row of labelled numbers. */
export function Figures({ children }: { children: Pairs }) {
  return (
    <dl className="figures">
      {present(children).map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

function present(pairs: Pairs): [string, ReactNode][] {
  return Object.entries(pairs).filter(([, value]) => value != null && value !== false && value !== "");
}

/** A time in Unix seconds as its distance from now, with the exact time on hover. */
export function When({ seconds }: { seconds: number | null | undefined }) {
  const now = useStore(clock);
  if (!seconds) return <None />;
  const age = now - seconds;
  const text = Math.abs(age) < 60 ? "just now" : age > 0 ? `${duration(age)} ago` : `in ${duration(-age)}`;
  return <span title={`${dateTime(seconds)} ${timeZone(seconds)}`}>{text}</span>;
}

/** A command or a secret, with a button that copies it. */
export function Copyable({ text }: { text: string }) {
  const code = useRef<HTMLElement>(null);
  const [copied, setCopied] = useState<string>();
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setCopied(text);
    } catch {
      // Browsers offer the clipboard only over HTTPS and on loopback.
      if (code.current) getSelection()?.selectAllChildren(code.current);
    }
  };
  return (
    <div className="command">
      <code ref={code}>
        {/* A line does not break between an option and its dashes. */}
        {text.split(/(--[a-z-]+)/).map((part, index) => (index % 2 === 1 ? <span key={index}>{part}</span> : part))}
      </code>
      <Button quiet onClick={() => void copy()}>
        {copied === text ? "Copied" : "Copy"}
      </Button>
    </div>
  );
}
