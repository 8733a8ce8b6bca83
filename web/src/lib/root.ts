// Where the console is. A proxy may serve it below a path prefix.

import { navigate as go } from "wouter/use-browser-location";

/** The page links the icon relative to its root. The link is read at once, before the address changes. */
const icon = document.querySelector("link[rel=icon]") as HTMLLinkElement;
export const ICON = new URL(icon.href).pathname;
icon.href = ICON;

/** The path prefix without a final slash; empty at the root of a host. */
export const ROOT = ICON.slice(0, ICON.lastIndexOf("/"));

/** Shows a view of the console. */
export function navigate(path: string, options?: { replace: boolean }): void {
  go(ROOT + path, options);
}
