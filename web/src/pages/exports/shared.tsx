// What the pages of exports share.

import { Link } from "wouter";
import { useClients, volumeUrl } from "../../api/queries";
import { None, Notice } from "../../ui/display";
import { Tabs } from "../../ui/layout";

/** Gateways and initiators come and go without an event. */
export const POLLED = { refetchInterval: 10_000 };

export const OPEN_TO_ALL = "Whoever can reach a gateway can read and overwrite the volumes.";

export function ExportTabs() {
  return (
    <Tabs label="Protocols" tabs={{ "/exports/iscsi": "iSCSI", "/exports/nvme": "NVMe/TCP", "/exports/nfs": "NFS" }} />
  );
}

const SERVERS = { iscsi: "iSCSI gateway", nvme: "NVMe/TCP gateway", nfs: "NFS server" };
type Protocol = keyof typeof SERVERS;

/** The hosts that serve a protocol now, once that is known. */
export function useServers(protocol: Protocol): string[] | undefined {
  const servers = useClients().data?.filter(
    ({ purpose }) => purpose.replace(/^limited /, "").split(" ")[0] === protocol,
  );
  return servers && [...new Set(servers.map(({ host }) => host))];
}

export function Unserved({ protocol }: { protocol: Protocol }) {
  return (
    useServers(protocol)?.length === 0 && (
      <Notice tone="warn">
        No {SERVERS[protocol]} is running, so no host can connect. Place one under{" "}
        <Link href="/hosts">Hosts and disks</Link>.
      </Notice>
    )
  );
}

export function VolumeLink({ volume, volume_id: id }: { volume?: string | null; volume_id: number }) {
  return volume ? <Link href={volumeUrl(id)}>{volume}</Link> : <None>Deleted volume {id}</None>;
}

/** The items of `list` that `other` lacks. */
export function without(list: string[], other: string[]): string[] {
  return list.filter((item) => !other.includes(item));
}
