// Decides between the login page and the console.

import { useQuery } from "@tanstack/react-query";
import { useEffect } from "react";
import { messageOf, refusals, useError } from "../api/client";
import { isAtManager, managedCluster } from "../api/manager";
import { SessionContext, logIn, readSession, takeLinkToken } from "../api/session";
import { finishSso } from "../api/sso";
import { Store, useStore } from "../lib/store";
import { Failure, Panel } from "../ui/layout";
import { Login } from "./Login";
import { ManagerShell } from "./ManagerShell";
import { Shell } from "./Shell";

const RETRY_MS = 3000;

/** The state of a login by link or through a provider. */
const link = new Store<{ isPending: boolean; error?: string }>({ isPending: false });

function followLink(): void {
  const token = takeLinkToken();
  if (token !== undefined) follow(logIn({ token }), "This link did not log you in.");
}

function follow(login: Promise<void> | undefined, failed: string): void {
  if (login === undefined) return;
  link.set({ isPending: true });
  login.then(
    () => link.set({ isPending: false }),
    (error) => link.set({ isPending: false, error: `${failed} ${messageOf(error)}` }),
  );
}

follow(finishSso(), "Single sign-on failed.");
followLink();
// A link that is opened in a tab which already shows the console does not load the page again.
addEventListener("hashchange", followLink);

export function App() {
  const { isPending, error: linkError } = useStore(link);
  const { data, error, refetch } = useQuery({
    queryKey: ["session"],
    queryFn: readSession,
    enabled: !isPending,
    meta: { topics: ["users"] },
    refetchInterval: ({ state }) => state.data === undefined && RETRY_MS,
  });
  useEffect(() => refusals.subscribe(() => void refetch({ cancelRefetch: false })), [refetch]);

  const lastError = useError({ data, error });

  if (isPending) return null;
  if (data) {
    return (
      <SessionContext value={data}>
        {isAtManager(data) && managedCluster === null ? <ManagerShell session={data} /> : <Shell session={data} />}
      </SessionContext>
    );
  }
  if (data === null) return <Login notice={linkError} />;
  return (
    lastError && (
      <main className="login">
        <h1>Cairn</h1>
        <Panel>
          <Failure error={lastError} retry={refetch} />
        </Panel>
      </main>
    )
  );
}
