// How the cluster's data is protected.

import { Action } from "../../ui/dialogs";
import { Page } from "../../ui/layout";
import { Hardening } from "./Hardening";
import { Invite } from "./Invite";
import { Keys } from "./Keys";
import { Nodes } from "./Nodes";
import { Projects } from "./Projects";

export function Security() {
  const invite = (
    <Action needs="admin" primary dialog={<Invite />}>
      Invite a host
    </Action>
  );
  return (
    <Page title="Security" actions={invite}>
      <Nodes />
      <Projects />
      <Hardening />
      <Keys />
    </Page>
  );
}
