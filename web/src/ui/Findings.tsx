// The cluster's explanations: a cause, its effect, and the commands that help.

import type { Schemas } from "../api/client";
import { useExplanation } from "../api/queries";
import { sentence, withLocalTimes } from "../lib/format";
import { Copyable } from "./display";
import { Loaded } from "./layout";

/** Text of the server, in which commands are in backquotes. */
export function Prose({ text }: { text: string }) {
  const parts = text.split("`");
  if (parts.length % 2 === 0) return withLocalTimes(text);
  return parts.map((part, index) => (index % 2 === 1 ? <code key={index}>{part}</code> : withLocalTimes(part)));
}

export function Finding({ finding, folded }: { finding: Schemas["Finding"]; folded?: boolean }) {
  const commands = (
    <div className="stack tight">
      {finding.commands.map(({ command, purpose }) => (
        <div key={command}>
          <p className="caption">{sentence(purpose)}</p>
          <Copyable text={command} />
        </div>
      ))}
    </div>
  );
  return (
    <div className="stack tight">
      <div>
        <p>
          <Prose text={finding.cause} />
        </p>
        <p className="muted">
          <Prose text={finding.effect} />
        </p>
      </div>
      {finding.commands.length > 0 &&
        (folded ? (
          <details>
            <summary>What to do</summary>
            {commands}
          </details>
        ) : (
          commands
        ))}
    </div>
  );
}

/** What `cairn explain THING` says. */
export function Explanation({ thing }: { thing: string }) {
  return (
    <Loaded query={useExplanation(thing)}>
      {({ summary, findings }) => (
        <div className="stack">
          <p>
            <Prose text={summary} />
          </p>
          {findings.map((finding) => (
            <Finding key={finding.cause} finding={finding} />
          ))}
        </div>
      )}
    </Loaded>
  );
}

/** The problems of a thing, if it has any, for the top of its page. */
export function Problems({ thing }: { thing: string }) {
  const findings = useExplanation(thing).data?.findings.filter(({ severity }) => severity !== "ok") ?? [];
  if (findings.length === 0) return null;
  return (
    <section className="panel" aria-label="Needs attention">
      <ul className="list">
        {findings.map((finding, index) => (
          <li key={index} className={`marked ${finding.severity.endsWith("critical") ? "bad" : "warn"}`}>
            <Finding finding={finding} folded />
          </li>
        ))}
      </ul>
    </section>
  );
}
