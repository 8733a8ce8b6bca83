// The frame around every page: navigation, the account, and the state of the connection.

import { Component, type ReactNode, useEffect, useRef, useState } from "react";
import { Link, useLocation } from "wouter";
import { messageOf } from "../api/client";
import { chooseCluster, managedCluster } from "../api/manager";
import { useAlerts, useCluster } from "../api/queries";
import { type Session, logOut, useOwnProject, useSeesCluster } from "../api/session";
import { lostSince, useChanges } from "../api/stream";
import { setTheme, theme, useSettled } from "../lib/browser";
import { dateTime } from "../lib/format";
import { ICON, navigate } from "../lib/root";
import { useStore } from "../lib/store";
import { ChangeOwnPassword } from "../pages/access/Users";
import { Button, Segments, classes } from "../ui/Button";
import { ClusterHealth } from "../ui/ClusterHealth";
import { Overlays, closeDialog, openDialog, toast } from "../ui/dialogs";
import { Badge } from "../ui/display";
import { Failure, Page, Panel } from "../ui/layout";
import { State } from "../ui/states";
import { Routes, SECTIONS } from "./routes";

/** A reconnect that is quicker than this is not worth a banner. */
const GRACE_MS = 3000;

export function Shell({ session }: { session: Session }) {
  useChanges();
  useShortcuts();
  const [path] = useLocation();
  const main = useRef<HTMLElement>(null);
  // Only a narrow window folds the menu.
  const [isUnfolded, setUnfolded] = useState(false);
  const [shownPath, setShownPath] = useState(path);
  if (path !== shownPath) {
    setShownPath(path);
    setUnfolded(false);
  }
  useEffect(() => {
    closeDialog();
    scrollTo(0, 0);
    // The link that was followed may be gone, and the focus with it.
    if (document.activeElement === document.body) main.current?.focus({ preventScroll: true });
  }, [path]);
  return (
    <div className="shell">
      <aside
        className={classes("sidebar", !isUnfolded && "folded")}
        aria-label="Console"
        onKeyDown={({ key }) => key === "Escape" && setUnfolded(false)}
      >
        <a className="skip" href="#main">
          Skip to the content
        </a>
        <Brand />
        <button
          type="button"
          className="button menu"
          aria-expanded={isUnfolded}
          onClick={() => setUnfolded(!isUnfolded)}
        >
          Menu
        </button>
        {managedCluster !== null && <Button onClick={() => chooseCluster(null)}>All clusters</Button>}
        <Navigation path={path} onChoose={() => setUnfolded(false)} />
        <Account session={session} />
      </aside>
      <main id="main" ref={main} tabIndex={-1}>
        <Connection />
        <Boundary key={path}>
          <Routes />
        </Boundary>
        <Overlays />
      </main>
    </div>
  );
}

function Brand() {
  const { data, error } = useCluster();
  return (
    <div className="brand">
      <img src={ICON} alt="Cairn" width={24} height={24} />
      <div>
        <div className="clip">
          <strong>{data?.name ?? "Cairn"}</strong>
        </div>
        {error ? <State state="unknown" /> : data ? <ClusterHealth health={data.health} /> : "\u00a0"}
      </div>
    </div>
  );
}

function Navigation({ path, onChoose }: { path: string; onChoose: () => void }) {
  const seesCluster = useSeesCluster();
  const isCustomer = useOwnProject() !== undefined;
  const alerts = useAlerts().data?.filter(({ silenced }) => !silenced) ?? [];
  const tone = alerts.some(({ severity }) => severity.endsWith("critical")) ? "bad" : "warn";
  const top = `/${path.split("/")[1]}`;
  return (
    <nav aria-label="Sections">
      {SECTIONS.map((group, index) => (
        <ul key={index}>
          {group
            .filter(({ audience }) => (audience ? { anyone: true, customers: isCustomer }[audience] : seesCluster))
            .map(({ href, title, also }) => (
              <li key={href}>
                <Link
                  href={href}
                  onClick={onChoose}
                  aria-current={top === href || also?.includes(top) ? "page" : undefined}
                >
                  {title}
                  {href === "/alerts" && alerts.length > 0 && <Badge tone={tone}>{alerts.length}</Badge>}
                </Link>
              </li>
            ))}
        </ul>
      ))}
    </nav>
  );
}

export function Account({ session }: { session: Session }) {
  const leave = () => void logOut().catch((error) => toast(`You are still logged in. ${messageOf(error)}`));
  return (
    <div className="account">
      <div>
        <div className="clip" title={session.user}>
          <strong>{session.user}</strong>
        </div>
        <div className="muted clip">{session.tag ? `${session.role} of ${session.tag}` : session.role}</div>
      </div>
      <div className="links">
        <Button quiet onClick={leave}>
          Log out
        </Button>
        {!session.token && !session.user.startsWith("sso:") && (
          <Button quiet label="Change password" onClick={() => openDialog(<ChangeOwnPassword user={session.user} />)}>
            Password
          </Button>
        )}
      </div>
      <Segments
        label="Theme"
        value={useStore(theme)}
        options={{ auto: "Auto", light: "Light", dark: "Dark" }}
        onChange={setTheme}
      />
    </div>
  );
}

/** Says so when what the page shows is no longer current. */
function Connection() {
  const lost = useStore(lostSince);
  const isLasting = useSettled(lost, GRACE_MS) === lost;
  const { data, error, dataUpdatedAt } = useCluster();
  if (lost !== undefined && isLasting) {
    return (
      <p role="alert" className="notice banner warn">
        <strong>Connection lost.</strong> This page shows the state of {dateTime(lost)}. Reconnecting…
      </p>
    );
  }
  return (
    lost === undefined &&
    error &&
    data && (
      <p role="alert" className="notice banner bad">
        <strong>The cluster does not answer.</strong> {messageOf(error)} This page shows the state of{" "}
        {dateTime(dataUpdatedAt / 1000)}.
      </p>
    )
  );
}

/** `/` focuses the search box, and `g` followed by a section's key opens that section. */
function useShortcuts(): void {
  useEffect(() => {
    let previous = "";
    const onKey = (event: KeyboardEvent) => {
      const isTyping = event.target instanceof Element && event.target.closest("input, select, textarea, dialog");
      if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
      const section = previous === "g" && SECTIONS.flat().find(({ key }) => key === event.key);
      const search = event.key === "/" && document.querySelector<HTMLElement>("input[type=search]");
      previous = event.key;
      if (section) navigate(section.href);
      if (search) search.focus();
      if (section || search) event.preventDefault();
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);
}

/** Keeps the navigation usable when a page fails to draw. */
class Boundary extends Component<{ children: ReactNode }, { error?: unknown }> {
  override state: { error?: unknown } = {};

  static getDerivedStateFromError(error: unknown) {
    return { error };
  }

  override render() {
    if (!this.state.error) return this.props.children;
    return (
      <Page title="Error in the console">
        <Panel>
          <Failure error={this.state.error} retry={() => location.reload()} />
        </Panel>
      </Page>
    );
  }
}
