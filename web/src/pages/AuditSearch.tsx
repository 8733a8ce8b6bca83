// The search of the audit log. The URL holds it, with times in UTC, so that a link means the same everywhere.

import { setParameters, useParameter } from "../lib/browser";
import { dateTime } from "../lib/format";
import { Search } from "../ui/fields";

const ACTIONS = `create set delete read login attach cancel clone detach drain evict expel export failback failover
  flatten forget grow import join move protect rename resize restore resume retry revoke rollback rotate run seal start
  stop switchover sync test unprotect upgrade verify`.split(/\s+/);

export function useAuditSearch() {
  return {
    object: useParameter("object").trim() || undefined,
    user: useParameter("user").trim() || undefined,
    action: useParameter("action") || undefined,
    since: useParameter("since") || undefined,
    until: useParameter("until") || undefined,
  };
}

export function AuditSearch() {
  return (
    <div className="row wrapping" role="search">
      <Search name="object" label="Object, such as a volume" resets="before" />
      <Search name="user" label="User" resets="before" />
      <select
        aria-label="Action"
        value={useParameter("action")}
        onChange={(event) => setParameters({ action: event.target.value, before: "" })}
      >
        <option value="">Any action</option>
        {ACTIONS.map((action) => (
          <option key={action}>{action}</option>
        ))}
      </select>
      <Time name="since" label="From" />
      <Time name="until" label="Until" />
    </div>
  );
}

function Time({ name, label }: { name: string; label: string }) {
  const time = Date.parse(useParameter(name));
  const change = (local: string) => {
    const chosen = new Date(local);
    setParameters({ [name]: Number.isNaN(chosen.getTime()) ? "" : chosen.toISOString(), before: "" });
  };
  return (
    <label className="row">
      {label}
      <input
        type="datetime-local"
        max="9999-12-31T23:59"
        value={
          Number.isNaN(time)
            ? ""
            : dateTime(time / 1000)
                .slice(0, 16)
                .replace(" ", "T")
        }
        onChange={(event) => change(event.target.value)}
      />
    </label>
  );
}
