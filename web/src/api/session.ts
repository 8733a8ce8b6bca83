// Who is logged in. The session is an HttpOnly cookie, so scripts never hold a credential.

import { createContext, useContext } from "react";
import { Store } from "../lib/store";
import { ApiError, type Schemas, api, call, queryClient } from "./client";

export type Role = Schemas["Role"];
export type Session = Schemas["Session"];

export const ROLES: Role[] = ["viewer", "operator", "admin"];

export const SessionContext = createContext<Session | undefined>(undefined);

/** Why the session has ended, for the login page. */
export const logoutReason = new Store<string | undefined>(undefined);

/** True if the user has this role or a higher one. */
export function useMay(role: Role): boolean {
  const session = useContext(SessionContext);
  return session !== undefined && ROLES.indexOf(session.role) >= ROLES.indexOf(role);
}

/** False for a token that is limited to the volumes with a tag. It sees only those, and their jobs. */
export function useSeesCluster(): boolean {
  return !useContext(SessionContext)?.tag;
}

/** The project to which the user or token is limited. */
export function useOwnProject(): string | undefined {
  return /^cairn\.project=(.*)/.exec(useContext(SessionContext)?.tag ?? "")?.[1];
}

/** The session of this browser, or null if it has none. */
export async function readSession(): Promise<Session | null> {
  try {
    return await call(api.GET("/session"));
  } catch (error) {
    if (error instanceof ApiError && error.status === 401) return null;
    throw error;
  }
}

export async function logIn(body: Schemas["Login"]): Promise<void> {
  await adopt(await call(api.POST("/session", { body })));
}

export async function logOut(): Promise<void> {
  await call(api.DELETE("/session"));
  await adopt(null);
}

/** Changes the user. Nothing that the previous one has read stays in memory. */
async function adopt(session: Session | null): Promise<void> {
  logoutReason.set(undefined);
  await queryClient.cancelQueries();
  queryClient.removeQueries({ predicate: ({ queryKey }) => queryKey[0] !== "session" });
  queryClient.setQueryData(["session"], session);
}

/** Takes the token of a login link, `/#token=…`, out of the address bar and the tab's history. */
export function takeLinkToken(): string | undefined {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token === null) return undefined;
  history.replaceState(null, "", location.pathname + location.search);
  return token;
}
