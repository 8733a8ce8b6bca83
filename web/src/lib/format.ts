// Sizes, rates and times as text, and sizes from text. Units are binary, as on the command line.

export const NONE = "–";

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
const grouped = new Intl.NumberFormat("en-US");

type Maybe = number | null | undefined;

/** About three significant digits, without trailing zeros. */
function short(value: number): string {
  return String(Number(value.toFixed(value >= 100 ? 0 : value >= 10 ? 1 : 2)));
}

export function count(value: Maybe): string {
  return value == null ? NONE : grouped.format(Math.round(value));
}

export function plural(value: number, noun: string): string {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

export function bytes(value: Maybe): string {
  if (value == null) return NONE;
  let unit = 0;
  for (; value >= 1023.5 && unit < UNITS.length - 1; unit++) value /= 1024;
  return `${unit === 0 ? Math.round(value) : short(value)} ${UNITS[unit]}`;
}

export function bandwidth(value: Maybe): string {
  return value == null ? NONE : `${bytes(value)}/s`;
}

export function rate(value: Maybe): string {
  if (value == null) return NONE;
  return value >= 1e6
    ? `${short(value / 1e6)}M`
    : value >= 1e3
      ? `${short(value / 1e3)}k`
      : value >= 10
        ? count(value)
        : short(value);
}

export function latency(us: Maybe): string {
  if (us == null) return NONE;
  return us >= 1e6 ? `${short(us / 1e6)} s` : us >= 1e3 ? `${short(us / 1e3)} ms` : `${Math.round(us)} µs`;
}

export function duration(seconds: number): string {
  const whole = Math.max(0, Math.round(seconds));
  if (whole < 60) return `${whole} s`;
  if (whole < 3600) return `${Math.floor(whole / 60)} min`;
  if (whole < 2 * 86400) return `${Math.round(whole / 3600)} h`;
  return plural(Math.round(whole / 86400), "day");
}

/** Unix seconds as `2030-01-31 14:05:09` in the browser's time zone. */
export function dateTime(seconds: number): string {
  const local = new Date(seconds * 1000 - new Date(seconds * 1000).getTimezoneOffset() * 60_000);
  return Number.isNaN(local.getTime()) ? NONE : local.toISOString().slice(0, 19).replace("T", " ");
}

/** The time zone of every time on the screen, as in `Europe/Berlin (UTC+01:00)`, with its offset at `seconds`. */
export function timeZone(seconds: number): string {
  const name = new Intl.DateTimeFormat().resolvedOptions().timeZone;
  const minutes = -new Date(seconds * 1000).getTimezoneOffset();
  const [hours, rest] = [Math.abs(minutes) / 60, Math.abs(minutes) % 60].map((it) =>
    String(Math.floor(it)).padStart(2, "0"),
  );
  const offset = minutes === 0 ? "UTC" : `UTC${minutes < 0 ? "−" : "+"}${hours}:${rest}`;
  return !name || /^(Etc\/)?UTC$/.test(name) ? offset : `${name} (${offset})`;
}

/** Text of the server, with its times, which are in UTC, in the browser's time zone. */
export function withLocalTimes(text: string): string {
  return text.replace(/\b(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d) UTC\b/g, (whole, date: string, time: string) => {
    const ms = Date.parse(`${date}T${time}Z`);
    return Number.isNaN(ms) ? whole : dateTime(ms / 1000);
  });
}

export function capitalize(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** A message of the server, which is a lowercase fragment, as a sentence. */
export function sentence(text: string): string {
  return capitalize(withLocalTimes(text)) + (/[.!?]$/.test(text) ? "" : ".");
}

/** Fields of the API that errors name. Other words in backquotes may be names, which must stay as they are. */
const API_FIELD =
  /`(encryption_key|failure_domain|full_every|redirect_uri|verify_every_seconds|(?:iops|bandwidth)_limit|chunk_size)`/g;

/** An error of the server, which is written for a terminal, as a sentence for the page. */
export function errorText(text: string): string {
  const parts = text.replace(API_FIELD, (_, name: string) => `the ${name.replaceAll("_", " ")}`).split(/`([^`]*)`/);
  const prose = (part: string) =>
    part
      .replace(/(^|[\s(])--([a-z][a-z-]*)/g, "$1the command line’s option “$2”")
      .replace(/\b(\d+) ([a-z ]+)\(s\)/g, (_, number: string, noun: string) => plural(Number(number), noun));
  return sentence(parts.map((part, index) => (index % 2 === 1 ? `“${part}”` : prose(part))).join(""));
}

/** Bytes from `10G`, `1.5 TiB` or `4096`; undefined for anything else. */
export function parseSize(text: string): number | undefined {
  const match = /^(\d+(?:\.\d+)?)\s*(?:([KMGTP])(?:iB?|B)?|B)?$/i.exec(text.trim());
  if (!match) return undefined;
  const size = Math.ceil(Number(match[1]) * 1024 ** (match[2] ? "KMGTP".indexOf(match[2].toUpperCase()) + 1 : 0));
  return Number.isSafeInteger(size) ? size : undefined;
}

/** As `parseSize`, for what a person types. A small number without a unit may be meant as gibibytes, so it is not read. */
export function parseQuota(text: string): number | undefined {
  const count = parseCount(text);
  return count && count < 2 ** 20 ? undefined : parseSize(text);
}

/** Bytes per second from text. `1Gb` may be meant as bits, so it is not read. */
export function parseRate(text: string): number | undefined {
  return text.trim().endsWith("b") ? undefined : parseQuota(text);
}

/** A result, followed by the warnings of its response. */
export function withWarnings(result: string, { warnings = [] }: { warnings?: string[] }): string {
  return [result, ...warnings.map((warning) => `Warning: ${errorText(warning)}`)].join(" ");
}

/** A size without rounding, in the largest unit that divides it: the form for commands and input fields. */
export function exactSize(size: number): string {
  let unit = 0;
  for (; size > 0 && size % 1024 === 0 && unit < 5; unit++) size /= 1024;
  return `${size}${[size > 0 ? "B" : "", "K", "M", "G", "T", "P"][unit]}`;
}

/** A whole number from text; undefined for anything else. */
export function parseCount(text: string): number | undefined {
  return /^\d{1,15}$/.test(text.trim()) ? Number(text) : undefined;
}

/** An item in double quotes, or `KEY="VALUE"`, or else the text up to the next comma. */
const LIST_ITEM = /\s*([^,"=]*=)?("(?:[^"\\]|\\.)*")\s*(?:,|$)|([^,]*)(?:,|$)/g;

/** The items of a comma-separated list. In quotes, an item keeps its commas and its outer spaces. */
export function parseList(text: string): string[] {
  return [...text.matchAll(LIST_ITEM)].flatMap(([, key = "", quoted, plain = ""]) => {
    return (quoted === undefined ? plain.trim() : key + unquoted(quoted)) || [];
  });
}

function unquoted(text: string): string {
  try {
    return JSON.parse(text) as string;
  } catch {
    return text.slice(1, -1);
  }
}

/** A list as text that `parseList` reads back. */
export function listText(items: readonly string[] | null | undefined): string {
  return (items ?? []).map((item) => (/^\s|\s$|[,"\p{Cc}]/u.test(item) ? JSON.stringify(item) : item)).join(", ");
}
