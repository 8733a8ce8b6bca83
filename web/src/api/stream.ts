// Server-sent events. A browser has six connections to an origin, shared by all tabs, so a hidden tab holds no stream.

import { useEffect } from "react";
import { isVisible } from "../lib/browser";
import { Store, useStore } from "../lib/store";
import { BASE, TOPICS, queryClient, refresh } from "./client";

const RECONNECT_MS = 2000;

/** When the event stream broke, in Unix seconds. */
export const lostSince = new Store<number | undefined>(undefined);

/** Keeps a stream open, and returns the function that ends it. `listen` is called for each connection. */
export function follow(path: string, listen: (source: EventSource) => void): () => void {
  let source: EventSource;
  let timer: number | undefined;
  const connect = () => {
    source = new EventSource(BASE + path);
    // EventSource gives up for good after an error status, as from a proxy whose backend is restarting.
    source.addEventListener("error", () => {
      source.close();
      timer = window.setTimeout(connect, RECONNECT_MS);
    });
    listen(source);
  };
  connect();
  return () => {
    clearTimeout(timer);
    source.close();
  };
}

/** Keeps every live query current while the tab is visible. */
export function useChanges(): void {
  const visible = useStore(isVisible);
  useEffect(() => {
    if (!visible) return;
    return follow("/events/stream", (source) => {
      // What happened while no stream was open is unknown, so everything is read again.
      source.addEventListener("open", () => {
        lostSince.set(undefined);
        refresh();
      });
      source.addEventListener("resync", () => refresh());
      source.addEventListener("error", () => {
        lostSince.set(lostSince.get() ?? Date.now() / 1000);
        // The stream also ends when the session does.
        void queryClient.invalidateQueries({ queryKey: ["session"] }, { cancelRefetch: false });
      });
      TOPICS.forEach((topic) => source.addEventListener(topic, () => refresh(topic)));
    });
  }, [visible]);
}
