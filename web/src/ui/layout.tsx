// The frame of a page, and what a panel shows while it has no data.

import type { UseQueryResult } from "@tanstack/react-query";
import { type ReactNode, useEffect } from "react";
import { Link, useLocation } from "wouter";
import { ApiError, messageOf, useError } from "../api/client";
import { type Role, useMay, useSeesCluster } from "../api/session";
import { clock } from "../lib/browser";
import { dateTime, timeZone } from "../lib/format";
import { useStore } from "../lib/store";
import { Button } from "./Button";

interface PageProps {
  title: string;
  /** The list that this page is an item of: its title and its URL. */
  parent?: [string, string];
  /** Shown beside the title. */
  status?: ReactNode;
  actions?: ReactNode;
  children: ReactNode;
}

export function Page({ title, parent, status, actions, children }: PageProps) {
  useEffect(() => {
    document.title = `${title} · Cairn`;
  }, [title]);
  return (
    <>
      <div className="page-header">
        {parent && (
          <Link className="parent" href={parent[1]}>
            {parent[0]}
          </Link>
        )}
        <h1>{title}</h1>
        {status}
        <div className="row push">{actions}</div>
      </div>
      {children}
      <TimeZone />
    </>
  );
}

function TimeZone() {
  return <p className="zone">Times are in {timeZone(useStore(clock))}.</p>;
}

export function Panel({ title, aside, children }: { title?: string; aside?: ReactNode; children: ReactNode }) {
  return (
    <section className="panel" aria-label={title}>
      {title && (
        <header>
          <h2>{title}</h2>
          <div className="row push">{aside}</div>
        </header>
      )}
      {children}
    </section>
  );
}

/** Links to the views of a page, by URL. */
export function Tabs({ label, tabs }: { label: string; tabs: Record<string, string> }) {
  const [path] = useLocation();
  return (
    <nav className="tabs" aria-label={label}>
      {Object.entries(tabs).map(([href, text]) => (
        <Link key={href} href={href} aria-current={href === path ? "page" : undefined}>
          {text}
        </Link>
      ))}
    </nav>
  );
}

export function Empty({ title, children, action }: { title: string; children?: ReactNode; action?: ReactNode }) {
  return (
    <div className="state">
      <strong>{title}</strong>
      {children && <p>{children}</p>}
      {action}
    </div>
  );
}

/** Says why a user lacks these panels. They make no request then, so the audit log gets no denial. */
export function Restricted({ needs, children }: { needs: Role; children?: ReactNode }) {
  if (useMay(needs)) return children;
  return (
    <Panel>
      <Empty title="Not available to you">This needs the role {needs}.</Empty>
    </Panel>
  );
}

export function Skeleton() {
  return (
    <div className="skeleton" role="status" aria-label="Loading" aria-busy>
      <span className="bone" />
      <span className="bone" />
      <span className="bone" />
    </div>
  );
}

export function Failure({ error, retry }: { error: unknown; retry: () => unknown }) {
  const status = error instanceof ApiError ? error.status : 0;
  const title = status === 404 ? "Not found" : status === 403 ? "Not available to you" : "This could not be loaded";
  const action = status !== 403 && status !== 404 && <Button onClick={() => void retry()}>Try again</Button>;
  return (
    <div className="state" role="alert">
      <strong>{title}</strong>
      <p>{messageOf(error)}</p>
      {action}
    </div>
  );
}

/** The data of a query, unless the server has since said that the thing is gone. Data outlasts other errors. */
export function dataOf<T>(query: UseQueryResult<T>): T | undefined {
  return query.error instanceof ApiError && query.error.status === 404 ? undefined : query.data;
}

/** Shows a query's data, its error, or that it is loading. */
export function Loaded<T>({ query, children }: { query: UseQueryResult<T>; children: (data: T) => ReactNode }) {
  const data = dataOf(query);
  const error = useError(query);
  const seesCluster = useSeesCluster();
  if (data !== undefined) {
    return (
      <>
        {"isReadOnce" in query && query.isReadOnce === true && <Age query={query} />}
        {children(data)}
      </>
    );
  }
  if (error) return <Failure error={error} retry={query.refetch} />;
  if (seesCluster || query.isEnabled) return <Skeleton />;
  return <Empty title="Not available to you">Your access is limited to a project or a tag.</Empty>;
}

function Age({ query: { dataUpdatedAt, error, isFetching, refetch } }: { query: UseQueryResult }) {
  return (
    <div className="age row">
      {error && <span className="failure">{messageOf(error)}</span>}
      {dataUpdatedAt > 0 && <span className="muted">As of {dateTime(dataUpdatedAt / 1000)}</span>}
      <Button quiet blocked={isFetching && "It is being read."} onClick={() => void refetch()}>
        Refresh
      </Button>
    </div>
  );
}

/** The page of one item while the item is loading or missing. */
export function PendingPage({ query, ...page }: Pick<PageProps, "title" | "parent"> & { query: UseQueryResult }) {
  return (
    <Page {...page}>
      <Panel>
        <Loaded query={query}>{() => null}</Loaded>
      </Panel>
    </Page>
  );
}
