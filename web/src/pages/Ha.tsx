// High availability: the resources that agents keep running, and the nodes that run them.

import type { ReactNode } from "react";
import { type Schemas, api, call, useLive } from "../api/client";
import { seenAt } from "../api/seen";
import { cairn, quote } from "../lib/command";
import { bytes, capitalize, errorText, sentence } from "../lib/format";
import { Action, ActionDialog } from "../ui/dialogs";
import { None, Status, type Tone } from "../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../ui/fields";
import { Empty, Loaded, Page, Panel } from "../ui/layout";
import { type Columns, Table } from "../ui/Table";
import { HaPeers } from "./HaPeers";

type Group = Schemas["HaGroup"];
type HaNode = Schemas["HaNode"];

const PERIOD_MS = 2000;
export const useHa = () => useLive(["ha"], [], () => call(api.GET("/ha")), { refetchInterval: PERIOD_MS });
const named = (name: string) => ({ params: { path: { name } } });

function toneOf(state: string): Tone {
  if (["running", "up"].includes(state)) return "ok";
  if (["stopped", "drained", "standby"].includes(state)) return "idle";
  return ["starting", "stopping", "migrating", "waiting", "draining"].includes(state) ? "busy" : "bad";
}

const showState = ({ state }: { state: string }) => <Status tone={toneOf(state)}>{capitalize(state)}</Status>;

const GROUP_COLUMNS: Columns<Group> = [
  { title: "Group", width: 160, cell: ({ name }) => name },
  {
    title: "Resources",
    kind: "wrap",
    cell: ({ resources, error, recovery_sites, strays, dead_link }) => (
      <>
        {resources.map(({ name, description, removing }) => (
          <p key={name}>{`${name}: ${description}${removing ? " (being removed)" : ""}`}</p>
        ))}
        {error && <p className="muted">{errorText(error)}</p>}
        {strays?.map(({ resource, node, state, description }) => (
          <p key={`${resource} ${node}`}>
            <Status tone={state === "running" ? "bad" : "warn"}>{description}</Status>
          </p>
        ))}
        {dead_link && (
          <p>
            <Status tone="bad">{`${dead_link} of its node has no link`}</Status>
          </p>
        )}
        {recovery_sites?.map(({ peer, obstacle }) => (
          <p key={peer} className="muted">
            {sentence(obstacle ? `would not start in ${peer}: ${obstacle}` : `stands by in ${peer}`)}
          </p>
        ))}
      </>
    ),
  },
  { title: "State", width: 120, cell: showState },
  {
    title: "Node",
    width: 170,
    cell: ({ node, target }) => (target ? `${node ?? ""} → ${target}` : (node ?? <None />)),
  },
  {
    title: "Actions",
    kind: "actions",
    width: 210,
    cell: ({ name, enabled, state, resources }) => {
      const verb = enabled && state !== "failed" ? "stop" : "start";
      return (
        <>
          <Action needs="operator" label={`${capitalize(verb)} ${name}`} dialog={<Switch name={name} verb={verb} />}>
            {capitalize(verb)}
          </Action>
          <Action needs="operator" label={`Move ${name}`} dialog={<Move name={name} />}>
            Move
          </Action>
          <Action needs="admin" danger label={`Remove ${name}`} dialog={<Remove {...{ name, resources }} />}>
            Remove
          </Action>
        </>
      );
    },
  },
];

const NODE_COLUMNS: Columns<HaNode> = [
  { title: "Node", width: 160, cell: ({ name, spare }) => (spare ? `${name} (spare)` : name) },
  {
    title: "Takes",
    cell: ({ libvirt, interfaces, dead_links, units }) =>
      [
        "scripts",
        ...(libvirt ? ["domains"] : []),
        ...interfaces.map((name) => (dead_links?.includes(name) ? `${name} (no link)` : name)),
        ...(units ?? []),
      ].join(", "),
  },
  { title: "State", width: 130, cell: showState },
  { title: "Groups", width: 90, kind: "number", cell: (node) => node.group_count },
  {
    title: "Free memory",
    width: 130,
    kind: "number",
    cell: ({ memory_available_bytes: free }) => (free == null ? <None /> : bytes(free)),
  },
  { title: "Watchdog", width: 110, cell: ({ watchdog }) => capitalize(watchdog) },
  {
    title: "Actions",
    kind: "actions",
    width: 100,
    cell: ({ name, draining }) => (
      <Action
        needs="admin"
        label={`${draining ? "Resume" : "Drain"} ${name}`}
        dialog={draining ? <Resume name={name} /> : <Drain name={name} />}
      >
        {draining ? "Resume" : "Drain"}
      </Action>
    ),
  },
];

export function Ha() {
  const query = useHa();
  const add = (
    <Action needs="admin" primary dialog={<Add />}>
      Add resource
    </Action>
  );
  const noGroups = <Empty title="No resources">A resource starts on another node when its host fails.</Empty>;
  const noNodes = (
    <Empty title="No nodes">
      Run <code>cairn ha join</code> on each host.
    </Empty>
  );
  const status = query.data?.stage && <Status tone="warn">The cluster is stopped</Status>;
  return (
    <Page title="High availability" status={status} actions={add}>
      <Panel title="Resources">
        <Loaded query={query}>
          {({ groups }) => (
            <Table
              label="Resources"
              columns={GROUP_COLUMNS}
              rows={groups}
              rowKey={({ name }) => name}
              empty={noGroups}
            />
          )}
        </Loaded>
      </Panel>
      {query.data && (
        <Panel title="Nodes">
          <Table
            label="Nodes"
            columns={NODE_COLUMNS}
            rows={query.data.nodes}
            rowKey={({ name }) => name}
            empty={noNodes}
          />
        </Panel>
      )}
      <HaPeers />
    </Page>
  );
}

const TYPES = [
  ["domain", "Virtual machine"],
  ["address", "Floating address"],
  ["iscsi", "iSCSI portal"],
  ["nvme", "NVMe portal"],
  ["s3", "S3 portal"],
  ["nfs", "NFS portal"],
  ["unit", "systemd service"],
  ["script", "Script"],
] as const;
type Type = (typeof TYPES)[number][0];

const SUBJECTS: Partial<Record<Type, string>> = { domain: "libvirt domain", unit: "Unit", script: "Script" };

const ALLOW_GROUP = "--allow-group GROUP admits that group of a node to exports without a secret.";
const ARGUMENTS: Partial<Record<Type, string>> = {
  script: "Separated by spaces.",
  s3: "--tls-cert FILE --tls-key FILE, or --insecure-no-tls for plain HTTP.",
  iscsi: ALLOW_GROUP,
  nvme: ALLOW_GROUP,
  nfs: ALLOW_GROUP,
};

function kindOf(type: Type, subject: string, args: string[]): Schemas["HaKind"] {
  if (type === "domain") return { type, domain: subject };
  if (type === "unit") return { type, unit: subject };
  if (type === "script") return { type, script: subject, args };
  if (type === "address") return { type, address: subject };
  return { type: "portal", protocol: type, address: subject, args };
}

function useNodeOptions(automatic: string) {
  return [["", automatic] as const, ...(useHa().data?.nodes ?? []).map(({ name }) => name)];
}

function Add() {
  const type = useField<Type>("domain");
  const [name, subject, group, node, memory, words] = [
    useField(""),
    useField(""),
    useField(""),
    useField(""),
    useField(""),
    useField(""),
  ];
  const isDomain = type.value === "domain";
  const hint = ARGUMENTS[type.value];
  const args = hint ? words.value.split(" ").filter(Boolean) : [];
  const kind = kindOf(type.value, subject.value, args);
  const mebibytes = isDomain ? Number(memory.value) : 0;
  const memoryError = !(Number.isSafeInteger(mebibytes) && mebibytes >= 0) && "Enter a whole number.";
  const options = {
    portal: kind.type === "portal" && kind.protocol,
    [kind.type === "portal" ? "address" : kind.type]: subject.value,
    group: group.value,
    node: node.value,
    memory: mebibytes > 0 && `${mebibytes}M`,
  };
  const label = SUBJECTS[type.value] ?? "Address with prefix length";
  return (
    <ActionDialog
      title="Add a resource"
      submit="Add"
      blocked={name.value === "" || subject.value === "" ? "Fill in the name and what to run." : memoryError}
      command={[
        cairn("ha create", [name.value || "NAME"], options),
        ...(args.length ? ["--", ...args.map(quote)] : []),
      ].join(" ")}
      run={async () => {
        const place = { group: group.value || null, node: node.value || null, memory_bytes: mebibytes * 2 ** 20 };
        await call(api.POST("/ha/resources", { body: { name: name.value, kind, ...place } }));
        return `Added ${name.value}.`;
      }}
    >
      <Fields>
        <TextField label="Name" {...name} />
        <SelectField label="Type" options={TYPES} {...type} />
      </Fields>
      <TextField
        label={label}
        hint={type.value === "unit" && "Such as nginx.service. Each node must have it disabled, and allow it."}
        {...subject}
      />
      {hint && <TextField label="Arguments" hint={hint} {...words} />}
      {isDomain && <TextField label="Memory in MiB" error={memoryError} {...memory} />}
      <Fields>
        <TextField label="Group" placeholder="Its own" {...group} />
        <SelectField
          label="First node"
          hint={isDomain && "If the domain runs already, choose its host."}
          options={useNodeOptions("Any")}
          {...node}
        />
      </Fields>
    </ActionDialog>
  );
}

function Switch({ name, verb }: { name: string; verb: "start" | "stop" }) {
  return (
    <ActionDialog
      title={`${capitalize(verb)} ${name}`}
      submit={capitalize(verb)}
      command={cairn(`ha ${verb}`, [name])}
      run={async () => {
        await call(api.POST(`/ha/resources/{name}/${verb}`, named(name)));
        return `${name} will ${verb}.`;
      }}
    >
      <p>{verb === "start" ? "Its earlier failures are forgotten." : "All its resources stop, and stay stopped."}</p>
    </ActionDialog>
  );
}

function Move({ name }: { name: string }) {
  const node = useField("");
  return (
    <ActionDialog
      title={`Move ${name}`}
      submit="Move"
      command={cairn("ha move", node.value ? [name, node.value] : [name])}
      run={async () => {
        await call(api.POST("/ha/resources/{name}/move", { ...named(name), body: { node: node.value || null } }));
        return `${name} will move.`;
      }}
    >
      <p>A single virtual machine migrates while it runs. Anything else is stopped and started again.</p>
      <SelectField label="To" options={useNodeOptions("The best node")} {...node} />
    </ActionDialog>
  );
}

function Remove(group: Pick<Group, "name" | "resources">) {
  const { name } = group;
  return (
    <ActionDialog
      title={`Remove ${name}`}
      submit="Remove"
      loses={`${name} is stopped. No data is deleted.`}
      command={cairn("ha delete", [name])}
      seen={seenAt("/ha#groups", group, "name", "resources")}
      run={async (headers) => {
        await call(api.DELETE("/ha/resources/{name}", { ...named(name), headers }));
        return `${name} is removed once it has stopped.`;
      }}
    />
  );
}

export function Drain({ name, children }: { name: string; children?: ReactNode }) {
  const plan = useLive(["ha", "drain", name], [], () => call(api.GET("/ha/nodes/{name}/drain", named(name))));
  const [force, minutes] = [useField(false), useField("30")];
  const error = !/^\d{1,4}$/.test(minutes.value) && "Enter a whole number of minutes.";
  return (
    <ActionDialog
      title={`Drain ${name}`}
      submit="Drain"
      blocked={error || (!plan.data?.safe && !force.value && "The host is not known to be safe to stop.")}
      command={cairn("node drain", [name], { for: `${minutes.value}m`, force: force.value })}
      run={async () => {
        const body = { seconds: Number(minutes.value) * 60, force: force.value };
        await call(api.POST("/ha/nodes/{name}/drain", { ...named(name), body }));
        return `${name} is being drained.`;
      }}
    >
      {children}
      <Loaded query={plan}>
        {({ safe, problems, notes }) => (
          <>
            <Status tone={safe ? "ok" : "bad"}>{`${name} ${safe ? "can" : "cannot"} be stopped safely`}</Status>
            {[...problems, ...notes].map((line) => (
              <p key={line}>{sentence(line)}</p>
            ))}
            {!safe && <Checkbox label="Drain it anyway" {...force} />}
          </>
        )}
      </Loaded>
      <TextField label="Minutes for which rebuilds are held back" error={error} {...minutes} />
    </ActionDialog>
  );
}

export function Resume({ name }: { name: string }) {
  return (
    <ActionDialog
      title={`Resume ${name}`}
      submit="Resume"
      command={cairn("node resume", [name])}
      run={async () => {
        await call(api.POST("/ha/nodes/{name}/resume", named(name)));
        return `${name} takes resources again.`;
      }}
    >
      <p>The node takes resources again, and rebuilds are no longer held back for it.</p>
    </ActionDialog>
  );
}
