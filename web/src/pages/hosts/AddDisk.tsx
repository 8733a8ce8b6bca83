// The dialog that adds or replaces a disk. The host makes a plan first, and refuses it once the disk has changed.

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { ApiError, type Schemas, api, call, everything, live, messageOf, useLive } from "../../api/client";
import { useSettled } from "../../lib/browser";
import { cairn } from "../../lib/command";
import { bytes, exactSize, parseQuota, sentence } from "../../lib/format";
import { ActionDialog, Dialog, openDialog } from "../../ui/dialogs";
import { Copyable, Notice } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Prose } from "../../ui/Findings";
import { Loaded } from "../../ui/layout";
import { type Server, diskName } from "./tree";

type Agent = Schemas["HostAgent"];
type Drive = Schemas["UnusedDrive"];
type Plan = Schemas["DiskPlan"];

const TYPING_PAUSE_MS = 500;
/** The choice of a path that is typed. No device has this name. */
const TYPED = "typed";
/** What a host says is asked for again in each dialog. */
const FRESH = { gcTime: 0, staleTime: 0 };

export const useAgents = () => useLive(["agents"], ["clients"], () => everything((page) => api.GET("/agents", page)));

interface Props {
  /** The host to offer first. */
  hostId?: string;
  replaces?: Server;
}

export function AddDisk({ hostId, replaces }: Props) {
  const query = useAgents();
  const title = replaces ? `Replace ${diskName(replaces.id)} on ${replaces.host}` : "Add a disk";
  if (query.data?.length) {
    return <Form title={title} agents={query.data} hostId={hostId ?? replaces?.host_id} replaces={replaces} />;
  }
  return (
    <Dialog title={title}>
      <Loaded query={query}>
        {() => (
          <p>
            No host runs an agent. Start <code>cairn-agent@CLUSTER</code> there, or use <code>cairn disk</code> on it.
          </p>
        )}
      </Loaded>
    </Dialog>
  );
}

function describe({ path, size, rotational, model, serial }: Drive): string {
  return [path, bytes(size), rotational ? "HDD" : "SSD", model, serial].filter(Boolean).join(" · ");
}

function Form({ title, agents, hostId, replaces }: Props & { title: string; agents: Agent[] }) {
  // A host that was named is never swapped for another one without a word.
  const chosen = useField(hostId ?? (agents.length === 1 ? (agents[0]?.host_id ?? "") : ""));
  const agent = agents.find(({ host_id }) => host_id === chosen.value);
  const host = agent?.host_id ?? "";
  const [choice, typed, size, tier, force] = [useField(""), useField(""), useField(""), useField("0"), useField(false)];
  const [isSent, setSent] = useState(false);
  const readDrives = () =>
    everything(({ params }) => api.GET("/hosts/{host}/unused-drives", { params: { ...params, path: { host } } }));
  const drives = useQuery({ ...live(["unused-drives", host], [], readDrives, { enabled: host !== "" }), ...FRESH });
  const drive = drives.data?.find(({ path }) => path === choice.value);
  const isTyped = choice.value === TYPED;
  const path = isTyped ? typed.value.trim() : (drive?.path ?? "");
  const hasPath = agent !== undefined && path.startsWith("/");
  const isSettled = useSettled(path, isTyped ? TYPING_PAUSE_MS : 0) === path;

  const query = { path, replaces: replaces?.id, force: force.value };
  const readPlan = (force = query.force) =>
    call(api.GET("/hosts/{host}/disk-plan", { params: { path: { host }, query: { ...query, force } } }));
  const enabled = hasPath && isSettled && !isSent;
  const plan = useQuery({ ...live(["disk-plan", host, query], [], () => readPlan(), { enabled }), ...FRESH });
  // A plan changes nothing, so after a refusal the host is asked whether erasing the disk would help.
  const isRefused = enabled && !force.value && plan.error instanceof ApiError && plan.error.status === 409;
  const forced = useQuery({
    ...live(["forced-disk-plan", host, query], [], () => readPlan(true), { enabled: isRefused }),
    ...FRESH,
  });
  const made = hasPath && !plan.error ? plan.data : undefined;
  // The consent is to the plan that was shown first. A later one must be accepted again.
  const subject = JSON.stringify([host, query]);
  const [seen, setSeen] = useState<{ subject: string; fingerprint: string }>();
  if (made && seen?.subject !== subject) setSeen({ subject, fingerprint: made.fingerprint });
  const hasChanged = made !== undefined && seen?.subject === subject && seen.fingerprint !== made.fingerprint;

  const hasSize = isTyped && size.value.trim() !== "";
  const limit = hasSize ? parseQuota(size.value) : undefined;
  const run = async () => {
    const body = {
      ...query,
      size: limit,
      tier: replaces ? undefined : Number(tier.value),
      fingerprint: seen?.fingerprint,
      confirm: made?.erases ? path : undefined,
    };
    setSent(true);
    const request = call(api.POST("/hosts/{host}/disks", { params: { path: { host } }, body }));
    const { start_command: command } = await request.catch((failure: unknown) => {
      setSent(false);
      throw failure;
    });
    if (!command) return `${path} of ${agent?.host} is in service.`;
    openDialog(<StartByHand host={agent?.host ?? ""} command={command} />);
    return undefined;
  };
  const options = { size: limit && exactSize(limit), force: force.value };
  const chooseAgain = (change: (value: string) => void) => (value: string) => {
    force.onChange(false);
    change(value);
  };
  return (
    <ActionDialog
      title={title}
      submit={replaces ? "Replace" : "Add"}
      blocked={
        (!agent && "Choose a host.") ||
        (!hasPath && (isTyped ? "Enter an absolute path." : "Choose a disk.")) ||
        (hasSize && limit === undefined && "Enter a size such as 500G.") ||
        (plan.error && "The host refuses this.") ||
        (!made && "Waiting for the plan.") ||
        (hasChanged && "The disk has changed.") ||
        (made?.steps.length === 0 && "There is nothing to do.")
      }
      loses={made?.erases && `This erases ${path} on ${agent?.host}, with ${made.erases}.`}
      // The request has the fingerprint of the plan.
      seen={false}
      confirmWord={made?.erases ? `${agent?.host}:${path}` : undefined}
      command={
        replaces
          ? cairn("disk replace", [replaces.id, path || "DEV"], options)
          : cairn("disk create", [path || "DEV"], { t: tier.value !== "0" && tier.value, ...options })
      }
      run={run}
    >
      <Fields>
        <SelectField
          label="Host"
          hint={chosen.value !== "" && !agent && "No agent runs on the host of this disk."}
          options={[["", "Choose a host"], ...agents.map(({ host_id, host }) => [host_id, host] as const)]}
          value={host}
          onChange={chooseAgain((id) => {
            choice.onChange("");
            chosen.onChange(id);
          })}
        />
        {!replaces && <SelectField label="Tier" options={["0", "1", "2", "3"]} {...tier} />}
      </Fields>
      {agent && (
        <SelectField
          label={replaces ? "New disk" : "Disk"}
          hint={drives.error ? messageOf(drives.error) : drive?.content && `It holds ${drive.content}.`}
          options={[
            ["", drives.isPending ? "Asking the host…" : drives.data?.length ? "Choose a drive" : "No unused drive"],
            ...(drives.data ?? []).map((item) => [item.path, describe(item)] as const),
            [TYPED, "A directory or another device"],
          ]}
          value={isTyped ? TYPED : path}
          onChange={chooseAgain(choice.onChange)}
        />
      )}
      {isTyped && (
        <Fields>
          <TextField label="Path" hint="The mount point of a disk" {...typed} onChange={chooseAgain(typed.onChange)} />
          <TextField label="Size" hint="Empty for 90% of the free space" {...size} />
        </Fields>
      )}
      {(force.value || (isRefused && !!forced.data?.erases)) && <Checkbox label="Erase what it holds" {...force} />}
      {hasPath && (
        <div role="group" aria-label="Plan" className="stack tight">
          <h3>Plan</h3>
          {plan.error ? (
            <Warning text={plan.error.message} />
          ) : (
            <Loaded query={plan}>{(it) => <Steps plan={it} />}</Loaded>
          )}
        </div>
      )}
      {hasChanged && (
        <Checkbox
          label="The disk has changed; I have checked the new plan"
          value={false}
          onChange={() => setSeen({ subject, fingerprint: made.fingerprint })}
        />
      )}
    </ActionDialog>
  );
}

function Warning({ text }: { text: string }) {
  return (
    <Notice tone="warn">
      <Prose text={sentence(text)} />
    </Notice>
  );
}

function Steps({ plan: { steps, notes, drive } }: { plan: Plan }) {
  return (
    <>
      {drive && <p className="muted">{describe(drive)}</p>}
      <ol className="steps">
        {steps.map((step) => (
          <li key={step}>{sentence(step)}</li>
        ))}
      </ol>
      {notes.map((note) => (
        <Warning key={note} text={note} />
      ))}
    </>
  );
}

function StartByHand({ host, command }: { host: string; command: string }) {
  return (
    <Dialog title="Start the server">
      <p>The disk is ready. The agent of {host} does not run under systemd, so run this there:</p>
      <Copyable text={command} />
    </Dialog>
  );
}
