// Volumes that are used while they arrive from an NBD export, a backup or another cluster.

import { Link } from "wouter";
import { type Schemas, api, call, everything, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS, volumeUrl } from "../../api/queries";
import { seenAt } from "../../api/seen";
import { useSeesCluster } from "../../api/session";
import { cairn } from "../../lib/command";
import { bytes, duration, errorText, withWarnings } from "../../lib/format";
import { Action, ActionDialog } from "../../ui/dialogs";
import { Meter, None, Status } from "../../ui/display";
import { Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Empty, Loaded, Page, Panel } from "../../ui/layout";
import { type Columns, Table } from "../../ui/Table";
import { useSettings } from "./settings";
import { VolumeTabs } from "./Volumes";

type Arrival = Schemas["Arrival"];
type Loss = Schemas["ArrivalLoss"];

const STATES = { copying: ["ok", "Copying"], waiting: ["bad", "Waiting"], given_up: ["bad", "Given up"] } as const;

const LOSSES: Record<Loss, [label: string, effect: string]> = {
  source: ["The source", "Reads of what has not arrived fail, until the arrival is resumed."],
  damaged: ["Its damaged blocks", "The blocks that the source cannot read become zeros, and the copy goes on."],
  rest: ["All that has not arrived", "It is lost for good, and reads as zeros, or after a move as of the last pass."],
};

const COLUMNS: Columns<Arrival> = [
  { title: "Name", kind: "wrap", cell: (it) => <Link href={volumeUrl(it.volume_id)}>{it.name}</Link> },
  { title: "Source", kind: "wrap", cell: ({ source }) => source ?? <None>Unknown</None> },
  {
    title: "State",
    kind: "wrap",
    cell: ({ state, error }) => (
      <>
        <Status tone={STATES[state][0]}>{STATES[state][1]}</Status>
        {error && <p className="failure">{errorText(error)}</p>}
      </>
    ),
  },
  {
    title: "Arrived",
    kind: "wrap",
    width: 190,
    cell: ({ name, percent, done_bytes, seconds_left }) => (
      <>
        <Meter label={`Arrived of ${name}`} value={percent} total={100} progress />
        <p className="muted">{bytes(done_bytes) + (seconds_left == null ? "" : `, ${duration(seconds_left)} left`)}</p>
      </>
    ),
  },
  {
    title: "Actions",
    kind: "actions",
    width: 180,
    cell: (arrival) => (
      <>
        <Action needs="admin" label={`Resume ${arrival.name}`} dialog={<Resume arrival={arrival} />}>
          Resume
        </Action>
        <Action needs="admin" danger label={`Give up ${arrival.name}`} dialog={<GiveUp arrival={arrival} />}>
          Give up
        </Action>
      </>
    ),
  },
];

function useArrivals() {
  const read = () => everything((page) => api.GET("/arrivals", page));
  return useLive(["arrivals"], ["volumes"], read, { refetchInterval: GAUGE_PERIOD_MS, enabled: useSeesCluster() });
}

function ArrivalTable({ rows }: { rows: Arrival[] }) {
  const empty = <Empty title="Nothing is arriving">Every volume is whole, and needs no source.</Empty>;
  return <Table label="Arrivals" columns={COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />;
}

export function Arrivals() {
  const query = useArrivals();
  const actions = (
    <Action needs="admin" dialog={<ImportExport />}>
      Import from NBD
    </Action>
  );
  return (
    <Page title="Volumes" actions={actions}>
      <VolumeTabs />
      <Panel>
        <Loaded query={query}>{(all) => <ArrivalTable rows={all} />}</Loaded>
      </Panel>
    </Page>
  );
}

/** Nothing for a volume that is whole. */
export function VolumeArrivals({ id }: { id: number }) {
  const own = useArrivals().data?.filter(({ volume_id }) => volume_id === id) ?? [];
  if (own.length === 0) return null;
  return (
    <Panel title="Arriving">
      <ArrivalTable rows={own} />
    </Panel>
  );
}

function ImportExport() {
  const [source, name, settings] = [useField(""), useField(""), useSettings()];
  const run = async () => {
    const body = { source: source.value.trim(), volume: { name: name.value, ...settings.changes } };
    const volume = await call(api.POST("/arrivals", { body }));
    return withWarnings(`Volume ${volume.name} is usable. Keep its source running until it has arrived.`, volume);
  };
  return (
    <ActionDialog
      title="Import from an NBD export"
      submit="Import"
      blocked={source.value === "" ? "Enter a source." : name.value === "" ? "Enter a name." : settings.problem}
      command={cairn("volume import", [source.value || "URI", name.value || "NAME"], settings.options)}
      run={run}
    >
      <p>The volume is usable at once, and its data arrives in the background. The export must be read-only.</p>
      <Fields>
        <TextField label="Source" placeholder="nbd://old-host/vm1" {...source} />
        <TextField label="Name" {...name} />
      </Fields>
      <details>
        <summary>Placement and limits</summary>
        <div className="stack">
          {settings.placementFields}
          {settings.limitFields}
        </div>
      </details>
    </ActionDialog>
  );
}

function Resume({ arrival: { id, name } }: { arrival: Arrival }) {
  const source = useField("");
  const run = async () => {
    const body = { source: source.value.trim() || undefined };
    await call(api.POST("/arrivals/{id}/resume", { params: { path: { id: String(id) } }, body }));
    return `${name} arrives again.`;
  };
  const command = cairn("arrival resume", [id], { source: source.value });
  return (
    <ActionDialog title={`Resume the arrival of ${name}`} submit="Resume" command={command} run={run}>
      <TextField label="NBD export with the same content" placeholder="The source as it is" {...source} />
    </ActionDialog>
  );
}

function GiveUp({ arrival }: { arrival: Arrival }) {
  const what = useField<Loss>("source");
  const [, effect] = LOSSES[what.value];
  return (
    <ActionDialog
      title={`Give up the arrival of ${arrival.name}`}
      submit="Give up"
      loses={effect}
      confirmWord={what.value === "source" ? undefined : arrival.name}
      command={cairn("arrival give-up", [arrival.id], {
        damaged: what.value === "damaged",
        rest: what.value === "rest",
      })}
      seen={seenAt("/arrivals", arrival, "id", "name", "state")}
      run={async (headers) => {
        const params = { path: { id: String(arrival.id) } };
        await call(api.POST("/arrivals/{id}/give-up", { params, headers, body: { what: what.value } }));
        return effect;
      }}
    >
      <SelectField<Loss>
        label="What to give up"
        options={Object.entries(LOSSES).map(([loss, [label]]) => [loss as Loss, label])}
        {...what}
      />
    </ActionDialog>
  );
}
