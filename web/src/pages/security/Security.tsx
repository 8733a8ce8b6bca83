// How the cluster's data is protected.

import { Page } from "../../ui/layout";
import { Keys } from "./Keys";
import { Nodes } from "./Nodes";

export function Security() {
  return (
    <Page title="Security">
      <Nodes />
      <Keys />
    </Page>
  );
}
