// The event log and the audit trail, newest first. Each page of the log has its URL.

import { keepPreviousData } from "@tanstack/react-query";
import { Link } from "wouter";
import { type Schemas, api, call, useLive } from "../api/client";
import { readDeeds } from "../api/deeds";
import { type Deeds, auditSentence } from "../lib/audit";
import { setParameters, useChoice, useParameter } from "../lib/browser";
import { cairn } from "../lib/command";
import { dateTime, sentence, withLocalTimes } from "../lib/format";
import { quantity } from "../lib/quantity";
import { Button, Segments } from "../ui/Button";
import { Dialog, openDialog } from "../ui/dialogs";
import { Copyable } from "../ui/display";
import { Search } from "../ui/fields";
import { Explanation } from "../ui/Findings";
import { Empty, Loaded, Page, Panel, Tabs } from "../ui/layout";
import { State } from "../ui/states";
import { type Columns, Table } from "../ui/Table";
import { AuditSearch, useAuditSearch } from "./AuditSearch";
import { AuditSyslog } from "./AuditSyslog";

type Event = Schemas["Event"];

const PAGE_SIZE = 100;
/** The code of a change that was made. */
const DONE = "API-1001";
const HOST_KEY = /(?<=host “)[0-9a-f]{64}/;

function columnsOf(audit: boolean, deeds: Deeds): Columns<Event> {
  return [
    {
      title: "Time",
      width: 180,
      cell: ({ number, wall_ns }) => (
        <Link className="figure" href={`${audit ? "/audit" : "/events"}?entry=${number}`}>
          {dateTime(wall_ns / 1e9)}
        </Link>
      ),
    },
    audit
      ? { title: "User", width: 170, cell: ({ user }) => user }
      : { title: "Severity", width: 100, cell: ({ severity }) => <State state={severity} /> },
    {
      title: audit ? "Action" : "Event",
      kind: "wrap",
      cell: (event) => (audit ? <Change event={event} deeds={deeds} /> : withLocalTimes(event.text)),
    },
    {
      title: "Code",
      kind: "actions",
      width: 110,
      cell: ({ code }) => (
        <Button label={`Explain ${code}`} onClick={() => openDialog(<ExplainCode code={code} />)}>
          <code>{code}</code>
        </Button>
      ),
    },
  ];
}

function Change({ event, deeds }: { event: Event; deeds: Deeds }) {
  const isDone = event.code === DONE;
  const { text, origin, outcome } = auditSentence(event.audit ?? event.text, isDone, quantity, deeds);
  return (
    <>
      <p>{HOST_KEY.test(text) ? <WithHostName text={text} /> : text}</p>
      {outcome && (
        <p className={isDone ? undefined : "failure"}>
          {isDone ? <strong>{sentence(outcome)}</strong> : sentence(outcome)}
        </p>
      )}
      <details className="record">
        <summary>{origin ? `Recorded ${origin}` : "Record"}</summary>
        <code>{event.text}</code>
      </details>
    </>
  );
}

/** A request names a host by its key, because names may repeat. */
function WithHostName({ text }: { text: string }) {
  const nodes = useLive(["security"], ["events"], () => call(api.GET("/security"))).data?.nodes;
  return text.replace(HOST_KEY, (key) => nodes?.find((node) => node.key === key)?.name ?? key.slice(0, 16));
}

export function Events({ audit }: { audit: boolean }) {
  const [severity] = useChoice("severity", ["all", "warning", "error"]);
  const code = useParameter("code").trim().toUpperCase() || undefined;
  const cursor = useParameter("before") || undefined;
  const number = Number(useParameter("entry")) || undefined;
  const search = useAuditSearch();
  const filter = { severity: severity === "all" ? undefined : severity, code, number, ...(audit && search) };
  const query = { audit, ...filter, cursor, limit: PAGE_SIZE };
  const read = async () => {
    const deeds: Deeds = audit ? await readDeeds() : {};
    return { ...(await call(api.GET("/events", { params: { query } }))), deeds };
  };
  const events = useLive(["events", query], cursor ? [] : ["events"], read, { placeholderData: keepPreviousData });
  const next = events.data?.next_cursor;
  const turn = (before: string) => setParameters({ before }, { replace: false });
  const isFiltered = Boolean(cursor) || Object.values(filter).some(Boolean);
  const empty = (
    <Empty title={isFiltered ? "No event matches" : audit ? "No changes yet" : "No events yet"}>
      {next
        ? "Older events may match."
        : audit && isFiltered
          ? "Give the whole name of an object or a user."
          : audit && "Every change that is made through the API, the console or the command line is recorded here."}
    </Empty>
  );
  return (
    <Page title="Events and audit">
      <Tabs label="Logs" tabs={{ "/events": "Events", "/audit": "Audit" }} />
      {audit && !number && <AuditSearch />}
      <div className="row">
        {number && <Link href={audit ? "/audit" : "/events"}>All entries</Link>}
        {!audit && !number && (
          <>
            <Search name="code" label="Code, such as MDS-1001" resets="before" />
            <Segments
              label="Severity"
              value={severity}
              options={{ all: "All", warning: "Warnings and errors", error: "Errors" }}
              onChange={(value) => setParameters({ severity: value === "all" ? "" : value, before: "" })}
            />
          </>
        )}
        {audit && <AuditSyslog />}
        <span className="push" />
        <Button blocked={!cursor && "These are the newest entries."} onClick={() => turn("")}>
          Newest
        </Button>
        <Button blocked={!next && "There are no older entries."} onClick={() => turn(next ?? "")}>
          Older
        </Button>
      </div>
      <Panel>
        <Loaded query={events}>
          {({ items, deeds }) => (
            <Table
              label="Entries"
              stacked
              columns={columnsOf(audit, deeds)}
              rows={items}
              rowKey={({ number }) => number}
              empty={empty}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

function ExplainCode({ code }: { code: string }) {
  return (
    <Dialog title={`Event ${code}`}>
      <Explanation thing={code} />
      <div>
        <p className="caption">The same on the command line</p>
        <Copyable text={cairn("explain", [code])} />
      </div>
    </Dialog>
  );
}
