// The queries that several pages share, and the URLs of the things that they return.

import { useQuery } from "@tanstack/react-query";
import { type Schemas, api, call, everything, live } from "./client";
import { useSeesCluster } from "./session";

/** Space and progress change without an event, so they are also read at this period. */
export const GAUGE_PERIOD_MS = 5000;
const gauge = { refetchInterval: GAUGE_PERIOD_MS };

export const useCluster = () =>
  useQuery(
    live(["cluster"], ["cluster", "servers", "volumes"], () => call(api.GET("/cluster")), {
      ...gauge,
      enabled: useSeesCluster(),
    }),
  );

export const useHosts = () =>
  useQuery(live(["hosts"], ["cluster", "servers"], () => everything((page) => api.GET("/hosts", page)), gauge));

export const useClients = () =>
  useQuery(
    live(["clients"], ["clients", "volumes"], () => everything((page) => api.GET("/clients", page)), {
      enabled: useSeesCluster(),
    }),
  );

export const useTemplates = () =>
  useQuery(live(["templates"], ["templates"], () => everything((page) => api.GET("/templates", page))));

export const useParameters = () =>
  useQuery(
    live(["config"], ["config"], () => everything((page) => api.GET("/config", page)), { enabled: useSeesCluster() }),
  );

export const useKeys = () =>
  useQuery(
    live(["keys"], ["volumes"], () => everything((page) => api.GET("/keys", page)), {
      ...gauge,
      enabled: useSeesCluster(),
    }),
  );

export function useJobs(unfinished: boolean) {
  const read = () =>
    everything(({ params }) => api.GET("/jobs", { params: { query: { ...params.query, unfinished } } }));
  return useQuery(live(["jobs", unfinished], ["jobs"], read, gauge));
}

export const useAlerts = () =>
  useQuery(
    live(["alerts"], ["alerts", "servers"], () => everything((page) => api.GET("/alerts", page)), {
      enabled: useSeesCluster(),
    }),
  );

/** What is wrong with a thing, or with the cluster, and what helps. */
export const useExplanation = (thing?: string) =>
  useQuery(
    live(
      ["explain", thing],
      ["cluster", "servers", "alerts"],
      () => call(api.GET("/explain", { params: { query: { thing } } })),
      { refetchInterval: 3 * GAUGE_PERIOD_MS, enabled: useSeesCluster() },
    ),
  );

export type Scope = Schemas["MetricScope"];

/** The present I/O figures of everything in a scope, by id. */
export function useRates(scope: Scope) {
  const read = async () => {
    const { items } = await call(api.GET("/metrics/current", { params: { query: { scope } } }));
    return new Map(items.map((item) => [item.id, item]));
  };
  return useQuery(live(["rates", scope], [], read, { refetchInterval: 2000, enabled: useSeesCluster() })).data;
}

export const volumeUrl = (id: number) => `/volumes/${id}`;
export const diskUrl = (id: number) => `/disks/${id}`;
export const hostUrl = (id: string) => `/hosts/${id}`;
export const clientUrl = (id: number) => `/clients/${id}`;
