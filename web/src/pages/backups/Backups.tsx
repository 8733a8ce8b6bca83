// Backups: the targets, their policies, and what one target holds.

import { useState } from "react";
import { Link } from "wouter";
import { type Schemas, api, call, useLive } from "../../api/client";
import { hasEnded, started } from "../../api/jobs";
import { useJobs } from "../../api/queries";
import { route, seenAt } from "../../api/seen";
import { setParameters, useParameter } from "../../lib/browser";
import { cairn } from "../../lib/command";
import { bytes, capitalize, errorText, parseList, plural } from "../../lib/format";
import { Button } from "../../ui/Button";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Badge, None, Status } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { Progress } from "../Jobs";
import { ProtectionTabs, WhenNs } from "../protection/shared";
import { contentsUrl } from "./Contents";
import { BackupCoverage } from "./Coverage";
import { BackupPolicies } from "./Policies";
import { RestoreFiles, RestoreObjects, type Subject, seenBackup } from "./restoreDialogs";
import { RestoreGroup, VerifyAll, reportRestore } from "./several";
import { useSources } from "./sources";
import { EditTarget, Targets, useTargets } from "./Targets";

type Backup = Schemas["Backup"];
type Job = Schemas["Job"];

const KINDS = ["backup", "restore", "verify", "prune"];

export function Backups() {
  const targets = useTargets();
  const wanted = useParameter("target");
  const names = targets.data?.map(({ name }) => name) ?? [];
  const target = names.find((name) => name === wanted) ?? names[0];
  const allJobs = useJobs(false).data?.filter(({ kind }) => KINDS.includes(kind)) ?? [];
  const jobs = allJobs.filter((job) => !hasEnded(job));
  const ended = allJobs.filter(hasEnded).map(({ id }) => id);
  const actions = (
    <>
      <Action needs="admin" primary={!target} dialog={<EditTarget />}>
        Add target
      </Action>
      {target && (
        <Action needs="operator" primary dialog={<CreateBackup targets={names} first={target} />}>
          Back up
        </Action>
      )}
    </>
  );
  return (
    <Page title="Data protection" actions={actions}>
      <ProtectionTabs />
      {jobs.length > 0 && (
        <Panel title="In progress">
          <Table label="Backup jobs" columns={JOB_COLUMNS} rows={jobs} rowKey={({ id }) => id} empty={null} />
        </Panel>
      )}
      <Targets query={targets} />
      {target && <BackupPolicies targets={names} />}
      {target && <Stored key={target} target={target} targets={names} jobs={ended.join()} />}
      <BackupCoverage />
    </Page>
  );
}

const JOB_COLUMNS: Columns<Job> = [
  { title: "Kind", width: 100, cell: ({ kind }) => capitalize(kind) },
  {
    title: "Subject",
    kind: "wrap",
    cell: ({ subject, error }) => (
      <>
        {subject}
        {error && <p className="muted">{errorText(error)}</p>}
      </>
    ),
  },
  { title: "Progress", width: 220, cell: (job) => <Progress job={job} /> },
];

/** A manager may show a cluster of a release whose backups have no `kind`. */
const kindOf = ({ kind, volume_id }: Backup) => kind ?? (volume_id === 0 ? "metadata" : "volume");

const hasEntries = ({ kind }: Backup) => kind === "directory" || kind === "bucket";

function Source({ target, backup }: Subject) {
  if (backup.error) return <Status tone="bad">{errorText(backup.error)}</Status>;
  return hasEntries(backup) ? <Link href={contentsUrl({ target, backup })}>{backup.volume}</Link> : backup.volume;
}

function RestoreAll(subject: Subject) {
  const { id, kind, error } = subject.backup;
  if (error || kindOf(subject.backup) === "metadata") return null;
  const Dialog = kind === "bucket" ? RestoreObjects : kind === "directory" ? RestoreFiles : Restore;
  return (
    <Action needs={kind === "bucket" ? "admin" : "operator"} label={`Restore ${id}`} dialog={<Dialog {...subject} />}>
      Restore
    </Action>
  );
}

function columnsOf(target: string): Columns<Backup> {
  return [
    {
      title: "Source",
      kind: "wrap",
      cell: (backup) => (
        <>
          <Source {...{ target, backup }} /> {backup.protected && <Badge>Protected</Badge>}{" "}
          {backup.verified === "ok" && <Badge>Verified</Badge>}
          <p className="muted">{backup.id}</p>
          {backup.partial && <Status tone="warn">Partial</Status>}
          {!!backup.left_out && <p className="muted">{`${plural(backup.left_out, "item")} left out`}</p>}
          {!!backup.vanished && (
            <p className="muted">{`Lacks ${plural(backup.vanished, "version")} deleted while it ran`}</p>
          )}
          {backup.damage && !backup.error && <p className="failure">{errorText(backup.damage)}</p>}
        </>
      ),
    },
    { title: "Kind", width: 90, cell: (backup) => capitalize(kindOf(backup)) },
    { title: "Cluster", kind: "wrap", width: 110, cell: ({ cluster, own }) => (own ? cluster : `${cluster} (other)`) },
    { title: "Taken", width: 110, kind: "number", cell: ({ created_ns }) => <WhenNs ns={created_ns} /> },
    { title: "Size", width: 90, kind: "number", cell: ({ size, error }) => (error ? <None /> : bytes(size)) },
    { title: "Sent", width: 90, kind: "number", cell: (it) => (it.error ? <None /> : bytes(it.sent_bytes)) },
    { title: "Encrypted", width: 100, cell: ({ encryption_key }) => (encryption_key ? "Yes" : <None />) },
    {
      title: "Actions",
      kind: "actions",
      width: 310,
      cell: (backup) => (
        <>
          <RestoreAll {...{ target, backup }} />
          <Action needs="operator" label={`Verify ${backup.id}`} dialog={<Verify {...{ target, backup }} />}>
            Verify
          </Action>
          <Action
            needs={backup.protected ? "admin" : "operator"}
            label={`${backup.protected ? "Unprotect" : "Protect"} ${backup.id}`}
            dialog={<Protect {...{ target, backup }} />}
          >
            {backup.protected ? "Unprotect" : "Protect"}
          </Action>
          <Action
            needs="admin"
            danger
            label={`Delete ${backup.id}`}
            blocked={backup.protected && "It is protected."}
            dialog={<Delete {...{ target, backup }} />}
          >
            Delete
          </Action>
        </>
      ),
    },
  ];
}

/** Each listing costs requests to the target, so it is read again only when the ended `jobs` change. */
function Stored({ target, targets, jobs }: { target: string; targets: string[]; jobs: string }) {
  const [cursors, setCursors] = useState<string[]>([]);
  const params = { path: { name: target }, query: { cursor: cursors.at(-1), limit: 50 } };
  const read = () => call(api.GET("/backup-targets/{name}/backups", { params }));
  const query = useLive(["backups", params, jobs], [], read, { placeholderData: (last) => last });
  const next = query.data?.next_cursor;
  const aside = (
    <>
      {targets.length > 1 &&
        targets.map((name) => (
          <Button key={name} primary={name === target} onClick={() => setParameters({ target: name })}>
            {name}
          </Button>
        ))}
      <Action needs="operator" dialog={<RestoreGroup target={target} />}>
        Restore by tag
      </Action>
      <Action needs="operator" dialog={<VerifyAll target={target} />}>
        Verify all
      </Action>
      {cursors.length > 0 && <Button onClick={() => setCursors(cursors.slice(0, -1))}>Newer</Button>}
      {next && <Button onClick={() => setCursors([...cursors, next])}>Older</Button>}
    </>
  );
  const empty = <Empty title="No backups">Make a backup, or create a policy that does so on a schedule.</Empty>;
  return (
    <Panel title={`Backups on ${target}`} aside={aside}>
      <Loaded query={query}>
        {({ items }) => (
          <Table label="Backups" columns={columnsOf(target)} rows={items} rowKey={({ id }) => id} empty={empty} />
        )}
      </Loaded>
    </Panel>
  );
}

function CreateBackup({ targets, first }: { targets: string[]; first: string }) {
  const target = useField(first);
  const names = useField("");
  const tagged = useField("");
  const sources = useSources();
  const full = useField(false);
  const freeze = useField(false);
  const flags = { full: full.value, freeze: freeze.value || undefined };
  const body = { volumes: parseList(names.value), tags: parseList(tagged.value), ...sources.body, ...flags };
  const isEmpty = body.volumes.length + body.tags.length === 0 && !body.directories && !body.buckets;
  const options = { tag: body.tags, ...sources.options, target: target.value, ...flags };
  return (
    <ActionDialog
      title="Make backups"
      submit="Back up"
      blocked={isEmpty && "Name a volume, a tag, a directory or a bucket."}
      command={cairn("backup create", body.volumes, options)}
      run={async () => {
        const params = { path: { name: target.value } };
        const { jobs } = await call(api.POST("/backup-targets/{name}/backups", { params, body }));
        return started(jobs, "backup");
      }}
    >
      <TextField label="Volumes" hint="Names, or VOLUME@SNAPSHOT. Up to 64 are cut at one instant." {...names} />
      <Fields>
        <TextField label="And those with these tags" placeholder="vm=web" {...tagged} />
        <SelectField label="Target" options={targets} {...target} />
      </Fields>
      {sources.fields}
      <Checkbox label="Send all data, not only what has changed" {...full} />
      <Checkbox label="Freeze running guests" {...freeze} />
    </ActionDialog>
  );
}

function Restore({ target, backup }: Subject) {
  const name = useField(backup.volume);
  const replicas = useField("");
  const [salvage, live, into] = [useField(false), useField(false), useField(false)];
  const options = into.value
    ? { into: name.value, live: live.value }
    : { name: name.value, replicas: replicas.value || undefined, live: live.value, salvage: salvage.value };
  const body = { backups: [backup.id], ...options };
  return (
    <ActionDialog
      title={`Restore ${backup.volume}`}
      submit="Restore"
      blocked={name.value === "" && "Enter a name."}
      command={cairn("backup restore", [backup.id], { target, ...options })}
      run={async () => {
        const params = { path: { name: target } };
        return reportRestore(await call(api.POST("/backup-targets/{name}/restore", { params, body })));
      }}
    >
      <p>
        {into.value
          ? "The backup becomes a snapshot of the volume with this name, which can then be rolled back to it."
          : "The backup becomes a new volume, with the tags and settings that it had. No existing volume is changed."}
      </p>
      <Fields>
        <TextField label="Name" {...name} />
        {!into.value && <TextField label="Replicas" placeholder="As it had" {...replicas} />}
      </Fields>
      <Checkbox label="Make it a snapshot of an existing volume" {...into} />
      <Checkbox label="Make it usable at once, and copy in the background" {...live} />
      {!into.value && (
        <Checkbox label="If it is damaged, restore the rest and list the holes in the job" {...salvage} />
      )}
    </ActionDialog>
  );
}

function Verify({ target, backup: { id, data_bytes } }: Subject) {
  return (
    <ActionDialog
      title={`Verify backup ${id}`}
      submit="Verify"
      command={cairn("backup verify", [id], { target })}
      run={async () => {
        await call(api.POST("/backup-targets/{name}/backups/{id}/verify", { params: { path: { name: target, id } } }));
        return "Started the verification. An alert reports any damage.";
      }}
    >
      <p>{`Its ${bytes(data_bytes)} of data are read from the target and checked.`}</p>
    </ActionDialog>
  );
}

function Protect({ target, backup: { id, protected: isProtected } }: Subject) {
  const [path, params] = ["/backup-targets/{name}/backups/{id}/protection", { path: { name: target, id } }] as const;
  const verb = isProtected ? "Unprotect" : "Protect";
  return (
    <ActionDialog
      title={`${verb} backup ${id}`}
      submit={verb}
      command={cairn(`backup ${verb.toLowerCase()}`, [id], { target })}
      run={async () => {
        await (isProtected ? call(api.DELETE(path, { params })) : call(api.PUT(path, { params })));
        return isProtected ? "The backup is no longer protected." : "The backup is protected.";
      }}
    >
      <p>{isProtected ? "Its policy may then delete it." : "Neither its policy nor a user can then delete it."}</p>
    </ActionDialog>
  );
}

function Delete({ target, backup }: Subject) {
  const { id, own, cluster } = backup;
  const filter = own && backup.volume_id ? `?volume_id=${backup.volume_id}` : "";
  const listed = seenAt(route`/backup-targets/${target}/backups` + filter, backup, "id", "own", "protected");
  const params = { path: { name: target, id }, query: { foreign: !own } };
  return (
    <ActionDialog
      title={`Delete backup ${id}`}
      submit="Delete"
      loses={`This backup${own ? "" : ` of the other cluster ${cluster}`} is lost for good. All others stay complete.`}
      confirmWord={own ? undefined : cluster}
      command={cairn("backup delete", [id], { target, foreign: !own })}
      seen={hasEntries(backup) ? seenBackup({ target, backup }) : listed}
      run={async (headers) => {
        await call(api.DELETE("/backup-targets/{name}/backups/{id}", { params, headers }));
        return "Started to delete the backup.";
      }}
    />
  );
}
