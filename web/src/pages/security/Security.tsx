// How the cluster's data is protected.

import { Page } from "../../ui/layout";
import { Keys } from "./Keys";

export function Security() {
  return (
    <Page title="Security">
      <Keys />
    </Page>
  );
}
