// The first page of a multi-system manager: all of its clusters.

import { useQuery } from "@tanstack/react-query";
import { BASE, HEADERS, type Schemas, call } from "../api/client";
import { chooseCluster } from "../api/manager";
import type { Session } from "../api/session";
import { ICON } from "../lib/root";
import { Fleet, WitnessLog } from "../pages/protection/fleet";
import { Overlays } from "../ui/dialogs";
import { Loaded, Page, Panel } from "../ui/layout";
import { Account } from "./Shell";

const REFRESH_MS = 3000;
const EVENTS_SHOWN = 200;

/** The manager's own routes are not in a cluster's OpenAPI document, but their types are. */
function useManager<T>(path: string) {
  const get = async () => {
    const response = await fetch(BASE + path, { headers: HEADERS });
    const body: unknown = await response.json();
    return { data: body as T, error: body, response };
  };
  return useQuery({ queryKey: ["manager", path], queryFn: () => call(get()), refetchInterval: REFRESH_MS });
}

export function ManagerShell({ session }: { session: Session }) {
  const overview = useManager<Schemas["ManagerOverview"]>("/overview");
  const log = useManager<Schemas["WitnessEvent"][]>("/witness/log");
  return (
    <div className="shell">
      <aside className="sidebar" aria-label="Console">
        <div className="brand">
          <img src={ICON} alt="Cairn" width={24} height={24} />
          <strong>Multi-system manager</strong>
        </div>
        <Account session={session} />
      </aside>
      <main id="main">
        <Page title="All clusters">
          {overview.data && overview.error && (
            <p role="alert" className="notice banner warn">
              <strong>Connection lost.</strong> This page shows an earlier state. Reconnecting…
            </p>
          )}
          <Loaded query={overview}>{(data) => <Fleet overview={data} open={chooseCluster} />}</Loaded>
          <Panel title="Log of the witness">
            <Loaded query={log}>{(events) => <WitnessLog events={events.slice(-EVENTS_SHOWN).reverse()} />}</Loaded>
          </Panel>
        </Page>
        <Overlays />
      </main>
    </div>
  );
}
