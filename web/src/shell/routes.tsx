// Every view's URL, and the sections of the navigation.

import { Link, Redirect, Route, Switch } from "wouter";
import { useMay, useOwnProject, useSeesCluster } from "../api/session";
import { AccessRefused } from "../pages/access/shared";
import { SingleSignOn } from "../pages/access/SingleSignOn";
import { StoppedPermissions } from "../pages/access/Stopped";
import { Tokens } from "../pages/access/Tokens";
import { Users } from "../pages/access/Users";
import { Alerts, Catalogue } from "../pages/alerts/Alerts";
import { Channels } from "../pages/alerts/Channels";
import { Silences } from "../pages/alerts/Silences";
import { ClientPage, Clients } from "../pages/Clients";
import { Events } from "../pages/Events";
import { Iscsi, TargetPage } from "../pages/exports/Iscsi";
import { Nfs } from "../pages/exports/Nfs";
import { Nvme, SubsystemPage } from "../pages/exports/Nvme";
import { DirectorySnapshots } from "../pages/files/DirectorySnapshots";
import { Files } from "../pages/files/Files";
import { Ha } from "../pages/Ha";
import { DiskPage, HostPage } from "../pages/hosts/details";
import { Hosts } from "../pages/hosts/Hosts";
import { Maintenance } from "../pages/hosts/Maintenance";
import { Jobs } from "../pages/Jobs";
import { Overview } from "../pages/Overview";
import { Buckets } from "../pages/s3/Buckets";
import { BucketSettings } from "../pages/s3/BucketSettings";
import { Feeds } from "../pages/s3/Feeds";
import { Objects } from "../pages/s3/Objects";
import { S3Status } from "../pages/s3/S3Status";
import { S3Users } from "../pages/s3/S3Users";
import { Backups } from "../pages/backups/Backups";
import { BackupContents } from "../pages/backups/Contents";
import { GroupPage } from "../pages/protection/Groups";
import { Manager } from "../pages/protection/Manager";
import { Peers } from "../pages/protection/Peers";
import { Policies } from "../pages/protection/Policies";
import { Replication } from "../pages/protection/Replication";
import { ProjectPage } from "../pages/security/ProjectPage";
import { Security } from "../pages/security/Security";
import { Settings } from "../pages/Settings";
import { Space } from "../pages/Space";
import { Usage } from "../pages/Usage";
import { Attachments } from "../pages/volumes/Attachments";
import { Arrivals } from "../pages/volumes/Arrivals";
import { Damage } from "../pages/volumes/Damage";
import { Quotas } from "../pages/volumes/Quotas";
import { Templates } from "../pages/volumes/Templates";
import { Trash } from "../pages/volumes/Trash";
import { VolumePage } from "../pages/volumes/VolumePage";
import { Volumes } from "../pages/volumes/Volumes";
import { Empty, Page, Panel } from "../ui/layout";

interface Section {
  href: string;
  title: string;
  /** The key that opens it after `g`. */
  key: string;
  /** Other top-level paths that belong to it. */
  also?: string[];
  /** Who sees it, if not every user. `anyone` includes tokens that are limited to a tag. */
  audience?: "anyone" | "customers";
}

export const SECTIONS: Section[][] = [
  [
    { href: "/", title: "Overview", key: "o" },
    { href: "/projects", title: "Project", key: "t", audience: "customers" },
    { href: "/hosts", title: "Hosts and disks", key: "h", also: ["/disks"] },
    {
      href: "/volumes",
      title: "Volumes",
      key: "v",
      also: ["/trash", "/templates", "/attachments", "/quotas", "/damage", "/arrivals"],
      audience: "anyone",
    },
    { href: "/files", title: "Files", key: "f", also: ["/directory-snapshots"] },
    { href: "/exports/iscsi", title: "Exports", key: "x", also: ["/exports"] },
    { href: "/s3", title: "Object storage", key: "b" },
    { href: "/policies", title: "Data protection", key: "p", also: ["/backups", "/replication", "/peers", "/manager"] },
    { href: "/clients", title: "Clients", key: "c" },
    { href: "/ha", title: "High availability", key: "r" },
  ],
  [
    { href: "/alerts", title: "Alerts", key: "a" },
    { href: "/jobs", title: "Jobs", key: "j", audience: "anyone" },
    { href: "/events", title: "Events and audit", key: "e", also: ["/audit"] },
    { href: "/usage", title: "Usage", key: "i", audience: "anyone" },
  ],
  [
    { href: "/users", title: "Users and tokens", key: "u", also: ["/tokens", "/sso", "/stopped"] },
    { href: "/security", title: "Security", key: "y" },
    { href: "/maintenance", title: "Maintenance", key: "m" },
    { href: "/settings", title: "Settings", key: "s" },
  ],
];

/** The name at the end of the path. The router's own parameters leave characters such as `:` and `@` encoded. */
function lastSegment(): string {
  const segment = location.pathname.split("/").findLast(Boolean) ?? "";
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

export function Routes() {
  const seesCluster = useSeesCluster();
  const project = useOwnProject();
  const isAdmin = useMay("admin");
  return (
    <Switch>
      <Route path="/">{seesCluster ? <Overview /> : <Redirect to="/volumes" replace />}</Route>
      <Route path="/hosts" component={Hosts} />
      <Route path="/hosts/:id">{({ id }) => <HostPage id={id} />}</Route>
      <Route path="/disks/:id">{({ id }) => <DiskPage id={id} />}</Route>
      <Route path="/volumes" component={Volumes} />
      <Route path="/volumes/:id">{() => <VolumePage id={lastSegment()} />}</Route>
      <Route path="/space" component={Space} />
      <Route path="/usage" component={Usage} />
      <Route path="/trash" component={Trash} />
      <Route path="/templates" component={Templates} />
      <Route path="/attachments" component={Attachments} />
      <Route path="/quotas" component={Quotas} />
      <Route path="/arrivals" component={Arrivals} />
      <Route path="/damage" component={Damage} />
      <Route path="/files" component={Files} />
      <Route path="/directory-snapshots" component={DirectorySnapshots} />
      <Route path="/exports">
        <Redirect to="/exports/iscsi" replace />
      </Route>
      <Route path="/exports/iscsi" component={Iscsi} />
      <Route path="/exports/iscsi/:name">{() => <TargetPage name={lastSegment()} />}</Route>
      <Route path="/exports/nfs" component={Nfs} />
      <Route path="/exports/nvme" component={Nvme} />
      <Route path="/exports/nvme/:name">{() => <SubsystemPage name={lastSegment()} />}</Route>
      <Route path="/s3" component={S3Status} />
      <Route path="/s3/buckets" component={Buckets} />
      <Route path="/s3/buckets/:name">{({ name }) => <Objects name={name} />}</Route>
      <Route path="/s3/buckets/:name/settings">{({ name }) => <BucketSettings name={name} />}</Route>
      <Route path="/s3/feeds" component={Feeds} />
      <Route path="/s3/users" component={S3Users} />
      <Route path="/policies" component={Policies} />
      <Route path="/backups" component={Backups} />
      <Route path="/backups/contents" component={BackupContents} />
      <Route path="/replication" component={Replication} />
      <Route path="/replication/:id">{() => <GroupPage id={lastSegment()} />}</Route>
      <Route path="/peers" component={Peers} />
      <Route path="/manager" component={Manager} />
      <Route path="/clients" component={Clients} />
      <Route path="/clients/:id">{({ id }) => <ClientPage id={id} />}</Route>
      <Route path="/alerts" component={Alerts} />
      <Route path="/alerts/silences" component={Silences} />
      <Route path="/alerts/channels" component={Channels} />
      <Route path="/alerts/rules" component={Catalogue} />
      <Route path="/jobs" component={Jobs} />
      <Route path="/ha" component={Ha} />
      <Route path="/events">{() => <Events audit={false} />}</Route>
      <Route path="/audit">{() => <Events audit />}</Route>
      {!isAdmin && <Route path={/^\/(users|sso|tokens|stopped)\/?$/} component={AccessRefused} />}
      <Route path="/users" component={Users} />
      <Route path="/sso" component={SingleSignOn} />
      <Route path="/tokens" component={Tokens} />
      <Route path="/stopped" component={StoppedPermissions} />
      <Route path="/security" component={Security} />
      <Route path="/projects">
        <Redirect to={project ? `/projects/${project}` : "/security"} replace />
      </Route>
      <Route path="/projects/:name">{({ name }) => <ProjectPage name={name} />}</Route>
      <Route path="/maintenance" component={Maintenance} />
      <Route path="/settings" component={Settings} />
      <Route>
        <Page title="Not found">
          <Panel>
            <Empty title="The console has no page at this address">
              Go to the <Link href="/">overview</Link>.
            </Empty>
          </Panel>
        </Page>
      </Route>
    </Switch>
  );
}
