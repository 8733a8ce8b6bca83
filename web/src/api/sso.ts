// The browser's half of single sign-on. The tab keeps the secret of a login until the provider sends it back.

import { ROOT, navigate } from "../lib/root";
import { api, call } from "./client";
import { logIn } from "./session";

const RETURN_PATH = `${ROOT}/login`;
const STORED = `cairn-sso:${ROOT}`;

/** The address that the provider must know. */
export const REDIRECT_URI = location.origin + RETURN_PATH;

export async function startSso(): Promise<void> {
  const { url, secret } = await call(api.POST("/session/sso", { body: { redirect_uri: REDIRECT_URI } }));
  sessionStorage.setItem(
    STORED,
    JSON.stringify({ secret, view: location.pathname.slice(ROOT.length) + location.search }),
  );
  location.assign(url);
}

/** Ends the login, if the provider has just sent the browser back. The tab returns to the view that it had. */
export function finishSso(): Promise<void> | undefined {
  if (location.pathname !== RETURN_PATH) return undefined;
  const query = new URLSearchParams(location.search);
  const { secret, view } = JSON.parse(sessionStorage.getItem(STORED) ?? "{}") as { secret?: string; view?: string };
  sessionStorage.removeItem(STORED);
  navigate(view && /^\/[^/\\]/.test(view) ? view : "/", { replace: true });
  // Anybody can make a link to this address, so it counts only in a tab that has started a login.
  if (secret === undefined) return undefined;
  const [code, state] = [query.get("code"), query.get("state")];
  if (code !== null && state !== null) return logIn({ sso: { code, state, secret, redirect_uri: REDIRECT_URI } });
  const reason = query.get("error_description") ?? query.get("error") ?? "no reason";
  return Promise.reject(new Error(`The provider answered: ${reason}`));
}
