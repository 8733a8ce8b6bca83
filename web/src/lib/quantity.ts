// Values with a unit, as exact text and from text: `5 min`, `10 GiB`, `5%`.

/** The names of each multiple of a unit, largest first. The first name is the one that is written. */
const MULTIPLES: Record<string, [size: number, ...names: string[]][]> = {
  seconds: [
    [86_400, "days", "day", "d"],
    [3600, "h", "hour", "hours"],
    [60, "min", "m", "minute", "minutes"],
    [1, "s", "sec", "second", "seconds"],
  ],
  bytes: [
    ...["P", "T", "G", "M", "K"].map((prefix, at): [number, ...string[]] => [
      1024 ** (5 - at),
      `${prefix}iB`,
      `${prefix}B`,
      prefix,
    ]),
    [1, "B", "bytes"],
  ],
  percent: [[1, "%"]],
};

/** A value without rounding, in the largest multiple that divides it. `parseQuantity` reads it back. */
export function quantity(value: number, unit = "count"): string {
  if (unit === "switch") return value === 0 ? "Off" : "On";
  const [size = 1, name] = MULTIPLES[unit]?.find(([size]) => (value === 0 ? size === 1 : value % size === 0)) ?? [];
  const number = unit === "port" ? String(value) : (value / size).toLocaleString("en-US");
  if (name === undefined) return number;
  return name === "%" ? `${number}%` : `${number} ${name === "days" && value === size ? "day" : name}`;
}

/** A whole number of `unit` from text, or undefined. A number without a name is in `unit` itself. */
export function parseQuantity(text: string, unit = "count"): number | undefined {
  const word = text.trim().toLowerCase();
  if (unit === "switch" && (word === "on" || word === "off")) return Number(word === "on");
  const [, whole, fraction = "", name] = /^(\d+|\d{1,3}(?:,\d{3})+)(?:\.(\d+))?\s*([a-z%]*)$/.exec(word) ?? [];
  const [size] = name ? (MULTIPLES[unit]?.find((it) => it.some((n) => String(n).toLowerCase() === name)) ?? []) : [1];
  if (whole === undefined || size === undefined) return undefined;
  // In floating point, 1.1 hours would not be a whole number of seconds.
  const [scaled, scale] = [BigInt(whole.replaceAll(",", "") + fraction) * BigInt(size), 10n ** BigInt(fraction.length)];
  const value = Number(scaled / scale);
  return scaled % scale === 0n && Number.isSafeInteger(value) ? value : undefined;
}
