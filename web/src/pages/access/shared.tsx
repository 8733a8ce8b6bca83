// What the pages of users and tokens share.

import { api, everything, useLive } from "../../api/client";
import { ROLES, type Role } from "../../api/session";
import { type Bound, SelectField } from "../../ui/fields";
import { Page, Restricted, Tabs } from "../../ui/layout";
import { useProjects } from "../security/Projects";

export const TITLE = "Users and tokens";

export function AccessTabs() {
  return (
    <Tabs
      label={TITLE}
      tabs={{ "/users": "Users", "/tokens": "Tokens", "/sso": "Single sign-on", "/stopped": "Stopped" }}
    />
  );
}

export function AccessRefused() {
  return (
    <Page title={TITLE}>
      <AccessTabs />
      <Restricted needs="admin" />
    </Page>
  );
}

export function useUsers() {
  return useLive(["users"], ["users"], () => everything((page) => api.GET("/users", page)));
}

export const ALLOWS: Record<Role, string> = {
  viewer: "Reads the state of the cluster",
  operator: "Also changes volumes, snapshots, templates, jobs, silences and exports",
  admin: "Also changes disks, clients, settings, users, tokens and channels",
};

export function RoleField(role: Bound<Role>) {
  return <SelectField label="Role" options={ROLES} hint={ALLOWS[role.value]} {...role} />;
}

export function ProjectField(project: Bound<string>) {
  const names = useProjects().data?.map(({ name }) => name) ?? [];
  return <SelectField label="Project" options={[["", "None: the whole cluster"], ...names]} {...project} />;
}
