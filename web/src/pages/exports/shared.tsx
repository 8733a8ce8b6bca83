// What the pages of exports share.

import { Link } from "wouter";
import { volumeUrl } from "../../api/queries";
import { None } from "../../ui/display";
import { Tabs } from "../../ui/layout";

/** Gateways and initiators come and go without an event. */
export const POLLED = { refetchInterval: 10_000 };

export const OPEN_TO_ALL = "Whoever can reach a gateway can read and overwrite the volumes.";

export function ExportTabs() {
  return (
    <Tabs label="Protocols" tabs={{ "/exports/iscsi": "iSCSI", "/exports/nvme": "NVMe/TCP", "/exports/nfs": "NFS" }} />
  );
}

export function VolumeLink({ volume, volume_id: id }: { volume?: string | null; volume_id: number }) {
  return volume ? <Link href={volumeUrl(id)}>{volume}</Link> : <None>Deleted volume {id}</None>;
}

/** The items of `list` that `other` lacks. */
export function without(list: string[], other: string[]): string[] {
  return list.filter((item) => !other.includes(item));
}
