// The typed client of the REST API, and the cache of its answers.

import { type Query, QueryClient, type UseQueryOptions, useQuery } from "@tanstack/react-query";
import createClient from "openapi-fetch";
import { useState } from "react";
import { errorText, sentence } from "../lib/format";
import { ROOT } from "../lib/root";
import { Store } from "../lib/store";
import { managedCluster } from "./manager";
import { postOnce } from "./repeats";
import type { components, paths } from "../../generated/schema";

export type Schemas = components["schemas"];

const PREFIX = "/api/v1";
/** A manager serves the API of each of its clusters below a path of its own. */
const CLUSTER = managedCluster === null ? "" : `/clusters/${encodeURIComponent(managedCluster)}`;
/** With the origin, because `fetch` refuses a URL that inherits a user and a password from the page's address. */
export const BASE = location.origin + ROOT + CLUSTER + PREFIX;

/** Shows the server that a request is the console's own, whatever a proxy does to the header `Host`. */
export const HEADERS = { "Cairn-Console": "1" };

/** The document's paths without the common prefix. */
type Paths = { [P in keyof paths as P extends `${typeof PREFIX}${infer Rest}` ? Rest : P]: paths[P] };

/** A read that takes longer counts as failed. A change may wait as long as the server does. */
const READ_TIMEOUT_MS = 30_000;

export const api = createClient<Paths>({
  baseUrl: BASE,
  headers: HEADERS,
  fetch: (request) =>
    request.method === "POST"
      ? postOnce(request)
      : fetch(request, request.method === "GET" ? { signal: AbortSignal.timeout(READ_TIMEOUT_MS) } : undefined),
});

export class ApiError extends Error {
  /** `status` is 0 if no answer came. `needs` is the query parameter that the request lacks. */
  constructor(
    readonly status: number,
    message: string,
    readonly needs?: string | null,
  ) {
    super(message);
  }
}

/** True once an answer has come from a multi-system manager. */
export const servedByManager = new Store(false);

api.use({
  onResponse({ response }) {
    if (response.headers.has("cairn-manager") && !servedByManager.get()) servedByManager.set(true);
  },
  onRequest({ params }) {
    // A URL resolves these names as a directory, so the request would reach another thing.
    if (Object.values(params.path ?? {}).some((name) => name === "." || name === "..")) {
      throw new ApiError(400, "A browser cannot address a thing with this name. Use the command line.");
    }
  },
});

/** Counts the answers that asked for a login. */
export const refusals = new Store(0);

/** The jobs that the latest request for some has queued. */
export const queuedJobs = new Store<Schemas["Job"][]>([]);

/** The body of a successful answer. Anything else throws an `ApiError`. */
export async function call<T>(request: Promise<{ data?: T; error?: unknown; response: Response }>): Promise<T> {
  const { data, error, response } = await request.catch((failure: unknown) => {
    if (failure instanceof ApiError) throw failure;
    const isTimeout = failure instanceof DOMException && failure.name === "TimeoutError";
    throw new ApiError(0, isTimeout ? "The request timed out." : "The management service did not answer.");
  });
  if (response.status === 202 && data instanceof Object && "jobs" in data)
    queuedJobs.set(data.jobs as Schemas["Job"][]);
  if (response.ok) return data as T;
  const problem = error as Partial<Schemas["Problem"]> | undefined;
  // Behind a proxy that has a password of its own, the server asks for a login with 403.
  const status = problem?.code === "unauthenticated" ? 401 : response.status;
  if (status === 401 && !response.url.endsWith("/session")) refusals.set(refusals.get() + 1);
  throw new ApiError(status, problem?.detail ?? `The server answered with status ${status}.`, problem?.needs);
}

/** Sends an emptied field as null, because the server keeps one that is absent. */
export const withNulls = (body: unknown) => JSON.stringify(body, (_, value: unknown) => value ?? null);

export function messageOf(error: unknown): string {
  if (error instanceof ApiError) return errorText(error.message);
  return sentence(error instanceof Error ? error.message : String(error));
}

/** The most items that the server returns at once. */
export const PAGE_MAX = 1000;

/** Every item of a paged list. */
export async function everything<T>(
  get: (init: {
    params: { query: { limit: number; cursor?: string } };
  }) => Promise<{ data?: { items: T[]; next_cursor?: string | null }; response: Response }>,
): Promise<T[]> {
  const items: T[] = [];
  let cursor: string | undefined;
  do {
    const page = await call(get({ params: { query: { limit: PAGE_MAX, cursor } } }));
    items.push(...page.items);
    cursor = page.next_cursor ?? undefined;
  } while (cursor);
  return items;
}

const LARGE_PAGE_REQUESTS_MAX = 10;

/** Up to 10,000 items of a list that may have millions, from the cursor `start` on. */
export async function largePage<T>(
  get: (query: {
    limit: number;
    cursor?: string;
  }) => Promise<{ data?: { items: T[]; next_cursor?: string | null }; response: Response }>,
  start?: string,
): Promise<{ items: T[]; next_cursor?: string }> {
  const items: T[] = [];
  let cursor = start;
  for (let request = 0; request < LARGE_PAGE_REQUESTS_MAX; request++) {
    const page = await call(get({ limit: PAGE_MAX, cursor }));
    items.push(...page.items);
    cursor = page.next_cursor ?? undefined;
    if (!cursor) break;
  }
  return { items, next_cursor: cursor };
}

const RETRY_MS = 5000;

export const queryClient = new QueryClient({
  defaultOptions: {
    queries: {
      // An error is shown at once. If it may pass, the request is repeated meanwhile.
      retry: false,
      refetchInterval: ({ state: { error } }) =>
        error instanceof ApiError && (error.status === 0 || error.status >= 500) && RETRY_MS,
      staleTime: 2000,
      refetchOnWindowFocus: false,
      // The service is often on loopback, where the browser's idea of being offline means nothing.
      networkMode: "always",
    },
  },
});

/** The topics of the event stream. */
export const TOPICS = [
  "cluster",
  "servers",
  "clients",
  "volumes",
  "snapshots",
  "templates",
  "jobs",
  "events",
  "config",
  "alerts",
  "users",
  "exports",
] as const;
export type Topic = (typeof TOPICS)[number];

type Options<T> = Pick<UseQueryOptions<T>, "refetchInterval" | "enabled" | "placeholderData" | "gcTime">;

/** A query that is fetched again whenever the event stream reports a change in one of `topics`. */
export function live<T>(key: unknown[], topics: Topic[], fetch: () => Promise<T>, options?: Options<T>) {
  return { queryKey: key, queryFn: fetch, meta: { topics }, ...options };
}

/** `isReadOnce` marks a query that neither an event nor a timer repeats. `Loaded` shows the age of its data. */
export function useLive<T>(...query: Parameters<typeof live<T>>) {
  const [, topics, , options] = query;
  return { ...useQuery(live(...query)), isReadOnce: topics.length === 0 && options?.refetchInterval === undefined };
}

/** A query's error. A query without data forgets its error while it tries again, but the message must not flicker. */
export function useError({ error, data }: { error: Error | null; data: unknown }): Error | null {
  const [last, setLast] = useState(error);
  const shown = error ?? (data === undefined ? last : null);
  if (shown !== last) setLast(shown);
  return shown;
}

/** A busy cluster causes at most one request for each query in this time. */
const BATCH_MS = 400;
const outdated = new Set<Query>();
let batch: number | undefined;

/** Fetches again the queries that depend on a topic, or all of them. Those not on the screen are only marked. */
export function refresh(topic?: Topic): void {
  for (const query of queryClient.getQueryCache().getAll()) {
    if (!topic || (query.meta?.topics as Topic[] | undefined)?.includes(topic)) outdated.add(query);
  }
  if (batch === undefined) fetchOutdated();
}

function fetchOutdated(): void {
  batch = outdated.size > 0 ? window.setTimeout(fetchOutdated, BATCH_MS) : undefined;
  for (const query of outdated) {
    // A request under way may have missed the change. It is repeated once it ends, so that a slow one still ends.
    if (query.state.fetchStatus !== "idle") continue;
    outdated.delete(query);
    void queryClient.invalidateQueries({ queryKey: query.queryKey, exact: true });
  }
}
