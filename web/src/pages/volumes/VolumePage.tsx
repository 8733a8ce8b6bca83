// The page of one volume.

import { Link } from "wouter";
import { api, call, everything, useError, useLive } from "../../api/client";
import { GAUGE_PERIOD_MS, clientUrl, useClients } from "../../api/queries";
import { useSeesCluster } from "../../api/session";
import { Performance } from "../../charts/Performance";
import { bytes, dateTime } from "../../lib/format";
import { Action } from "../../ui/dialogs";
import { Facts, None, Status } from "../../ui/display";
import { Problems } from "../../ui/Findings";
import { Loaded, Page, Panel, PendingPage, dataOf } from "../../ui/layout";
import { VolumeArrivals } from "./Arrivals";
import {
  DeleteVolume,
  EditVolume,
  FlattenVolume,
  ResizeVolume,
  SealVolume,
  SetLimits,
  type Volume,
  at,
} from "./dialogs";
import { VolumeDisks, useDisks } from "./Disks";
import { Health } from "./Health";
import { ExportAction } from "./images";
import { describeEffective, describeFastReplicas, describeQos } from "./qos";
import { describeCompressed, describeLimits } from "./settings";
import { CreateSnapshot, SnapshotTree } from "./Snapshots";
import { VolumeExports } from "./VolumeExports";
import { VolumeProtection } from "./VolumeProtection";
import { Tags, Used } from "./Volumes";

const PARENT: [string, string] = ["Volumes", "/volumes"];
/** Counting a volume's space asks every disk that has a part of it, so it is done seldom. */
const SPACE_PERIOD_MS = 60_000;

/** `id` is the volume's id or its name. */
export function VolumePage({ id }: { id: string }) {
  const read = () => call(api.GET("/volumes/{volume}", { params: { path: { volume: id } } }));
  const query = useLive(["volume", id], ["volumes", "snapshots"], read, { refetchInterval: GAUGE_PERIOD_MS });
  const volume = dataOf(query);
  return volume ? <Details volume={volume} /> : <PendingPage title={id} parent={PARENT} query={query} />;
}

function Details({ volume }: { volume: Volume }) {
  const { params } = at(volume);
  const snapshots = useLive(["snapshots", volume.id], ["snapshots", "volumes"], () =>
    everything((page) => api.GET("/volumes/{volume}/snapshots", { params: { ...params, ...page.params } })),
  );
  const readSpace = () => call(api.GET("/volumes/{volume}/space", { params }));
  const space = useLive(["space", volume.id, volume.parent, snapshots.data?.length], [], readSpace, {
    refetchInterval: SPACE_PERIOD_MS,
    enabled: !snapshots.isPending,
  });
  const spaceError = useError(space);
  const disks = useDisks(volume);
  const seesCluster = useSeesCluster();
  const client = useClients().data?.find(({ id }) => id === volume.holder?.client);
  const holder = volume.holder && `CL#${volume.holder.client}`;
  const inUse = holder
    ? `The volume is in use by ${client ? `${client.purpose} on ${client.host}` : holder}. Stop that first.`
    : false;
  const origin = volume.parent?.slice(0, volume.parent.lastIndexOf("@"));
  const isClone = origin !== undefined && origin !== volume.name;
  const names = snapshots.data?.map(({ name }) => name);
  const kept = snapshots.data?.find((snapshot) => snapshot.protected);

  const actions = (
    <>
      <Action needs="operator" dialog={<ResizeVolume volume={volume} inUse={inUse} />}>
        Resize
      </Action>
      <Action needs="operator" dialog={<SetLimits volume={volume} />}>
        Limits
      </Action>
      <Action needs="operator" dialog={<EditVolume volume={volume} />}>
        Edit
      </Action>
      <Action needs="operator" dialog={<FlattenVolume volume={volume} />}>
        Flatten
      </Action>
      <ExportAction volume={volume} snapshots={names ?? []} />
      {(volume.encoding ?? volume.compression) && (
        <Action needs="operator" dialog={<SealVolume volume={volume} />}>
          Seal
        </Action>
      )}
      <Action
        needs="operator"
        danger
        blocked={
          inUse ||
          (snapshots.isPending && "The snapshots are still loading.") ||
          (kept !== undefined && `Snapshot ${kept.name} is protected. Unprotect it first.`)
        }
        dialog={<DeleteVolume volume={volume} snapshots={names ?? []} />}
      >
        Delete
      </Action>
    </>
  );
  const status = (
    <>
      {disks.data && <Health health={disks.error ? "unknown" : disks.data.health} />}
      <Status tone={holder ? "ok" : "idle"}>{holder ? "In use" : "Not in use"}</Status>
    </>
  );
  const snapshotAction = (
    <Action needs="operator" dialog={<CreateSnapshot volume={volume} />}>
      Take snapshot
    </Action>
  );
  return (
    <Page title={volume.name} parent={PARENT} status={status} actions={actions}>
      <Problems thing={`volume:${volume.id}`} />
      <VolumeArrivals id={volume.id} />
      <section className="panel columns padded" aria-label="Details">
        <Facts>
          {{
            Size: bytes(volume.size),
            Used: (
              <>
                <Used bytes={volume.used} /> <None>with its snapshots</None>
              </>
            ),
            "Data stored": space.data ? (
              <>
                {bytes(space.data.space.exclusive)} exclusive, {bytes(space.data.space.shared)} shared
              </>
            ) : (
              <None>{spaceError ? "Could not be counted" : "Counting…"}</None>
            ),
            "In use by": client ? (
              <Link href={clientUrl(client.id)}>{`${client.purpose} on ${client.host}`}</Link>
            ) : (
              (holder ?? <None>Nobody</None>)
            ),
            Limits: describeLimits(volume) || <None>None</None>,
            "In effect": describeQos(volume.qos).length > 0 && describeEffective(volume.effective_limits),
            Tags: Object.keys(volume.tags).length > 0 ? <Tags tags={volume.tags} /> : <None>None</None>,
            "Clone of":
              isClone &&
              (origin.startsWith(".cairn-trash-") ? (
                <Link href="/trash">A volume in the trash</Link>
              ) : (
                <Link href={`/volumes/${encodeURIComponent(origin)}`}>{volume.parent}</Link>
              )),
          }}
        </Facts>
        <Facts>
          {{
            Encoding: volume.encoding && `${volume.encoding}, ${bytes(volume.sealed_bytes)} sealed`,
            Compression: volume.compression,
            Compressed: space.data?.compressed && describeCompressed(space.data.compressed),
            Replicas: volume.replicas.replace(/:(\d+)/, ", at least $1 for writes"),
            Placement: `One ${volume.encoding ? "shard" : "replica"} per ${volume.failure_domain}, tier ${volume.tier}`,
            "Fast replicas": describeFastReplicas(volume.qos),
            Encryption: volume.encryption_key && `AES-256-XTS, key ${volume.encryption_key}`,
            "Chunk size": bytes(volume.chunk_size),
            Template: volume.template,
            Created: dateTime(volume.created_ns / 1e9),
            "Global id": <code>{volume.global_id}</code>,
          }}
        </Facts>
      </section>
      {seesCluster && (
        <>
          <VolumeExports volume={volume} />
          <div className="columns">
            <VolumeDisks query={disks} />
            <VolumeProtection volume={volume} />
          </div>
          <Performance scope="volume" id={String(volume.id)} />
        </>
      )}
      <Panel title="Snapshots" aside={snapshotAction}>
        <Loaded query={snapshots}>
          {(all) => <SnapshotTree volume={volume} snapshots={all} space={space.data} inUse={inUse} />}
        </Loaded>
      </Panel>
    </Page>
  );
}
