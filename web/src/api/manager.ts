// The console of a multi-system manager. It shows all clusters, or one of them through the manager.

import { ROOT } from "../lib/root";

const KEY = `cairn-cluster${ROOT}`;

/** The cluster that this tab shows through a manager. */
export const managedCluster = sessionStorage.getItem(KEY);

/** Loads the console again for a cluster, or for all of them, so that nothing of the previous one stays in memory. */
export function chooseCluster(name: string | null): void {
  if (name === null) sessionStorage.removeItem(KEY);
  else sessionStorage.setItem(KEY, name);
  location.assign(`${ROOT}/`);
}

/** True for a session at a manager. */
export const isAtManager = (session: object) => "manager" in session;
