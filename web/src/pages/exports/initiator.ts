// The commands with which a Linux host connects to an export, as lists of words.

/** Stands for the address of a gateway while none runs. */
export const NO_ADDRESS = "GATEWAY";

export interface Portal {
  host: string;
  port: string;
}

/** Where a gateway on the host `name` is reached. An address that means all interfaces reaches nothing. */
export function portalOf(address: string, name: string): Portal {
  const colon = address.lastIndexOf(":");
  const host = address.slice(0, colon).replace(/^\[|\]$/g, "");
  return { host: host === "0.0.0.0" || host === "::" ? name : host, port: address.slice(colon + 1) };
}

export function isLoopback({ host }: Portal): boolean {
  return /^127\.\d+\.\d+\.\d+$/.test(host) || host === "::1";
}

/** The portals that another host can use, or else those on loopback. */
export function usable(portals: Portal[], loopbackOnly: boolean): Portal[] {
  const outer = portals.filter((portal) => !isLoopback(portal));
  const inner = portals.filter(isLoopback);
  if (!loopbackOnly) return outer.length > 0 ? outer : inner;
  return inner.length > 0 ? inner.slice(0, 1) : outer.slice(0, 1).map(({ port }) => ({ host: "127.0.0.1", port }));
}

export function iscsiCommands(iqn: string, portals: Portal[], chap?: { user: string; secret: string }): string[][] {
  const discover = ({ host, port }: Portal) => [
    ..."iscsiadm -m discovery -t sendtargets -p".split(" "),
    `${host.includes(":") ? `[${host}]` : host}:${port}`,
  ];
  const node = ["iscsiadm", "-m", "node", "-T", iqn];
  const settings = chap ? { authmethod: "CHAP", username: chap.user, password: chap.secret } : {};
  return [
    ...(portals.length > 0 ? portals : [{ host: NO_ADDRESS, port: "3260" }]).map(discover),
    ...Object.entries(settings).map(([key, it]) => [
      ...node,
      "-o",
      "update",
      "-n",
      `node.session.auth.${key}`,
      "-v",
      it,
    ]),
    [...node, "--login"],
  ];
}

export function nvmeCommands(nqn: string, portals: Portal[]): string[][] {
  const connect = ({ host, port }: Portal) => ["nvme", "connect", "-t", "tcp", "-a", host, "-s", port, "-n", nqn];
  return [
    ["modprobe", "nvme-tcp"],
    ...(portals.length > 0 ? portals : [{ host: NO_ADDRESS, port: "4420" }]).map(connect),
    ["nvme", "list"],
  ];
}
