// An audit event as a sentence.
//
// An event records a request or a command line. The sentence follows from the nouns and verbs in it, so a new route or
// command needs no entry here. A route that this would word badly declares its wording in the OpenAPI document.

export interface AuditSentence {
  /** What was done or tried. */
  text: string;
  /** From where, and with which token. */
  origin: string;
  /** Why it did not succeed, or what else it did, as the server says it. */
  outcome: string;
}

/** The field `audit` of an event. */
export interface AuditFields {
  kind: string;
  origin: string;
  words: string[];
  method: string;
  target: string;
  body: string;
  volume?: string | null;
  outcome: string;
}

/** Writes a number of bytes or of seconds. */
type Format = (value: number, unit: "bytes" | "seconds") => string;

interface Deed {
  /** In the infinitive, as in `roll back`. */
  verb: string;
  object: string;
  details?: string[];
}

const words = (text: string) => text.trim().split(/\s+/);

const VERBS = new Set(
  words(`accept add attach cancel change check clone create delete detach disable drain enable evict expel export flatten
    force forget grow import invite join leave load move place protect prune purge register remove rename replace resize
    restore resume retry revoke rotate run seal share start stop sync test unprotect unregister update upload verify`),
);
const SYNONYMS = new Map([
  ["set", "change"],
  ["rm", "remove"],
  ["undelete", "restore"],
  ["make", "create"],
  ["rollback", "roll back"],
  ["failover", "fail over"],
  ["failback", "fail back"],
  ["switchover", "switch over"],
  ["finalize", "finalize"],
]);
const PAST = new Map(
  Object.entries({
    forget: "forgot",
    grow: "grew",
    leave: "left",
    run: "ran",
    take: "took",
    set: "set",
    read: "read",
    reset: "reset",
  }).concat(Object.entries({ stop: "stopped", expel: "expelled", log: "logged", cancel: "cancelled" })),
);
const SPELLINGS = new Map(
  Object.entries({
    iscsi: "iSCSI",
    nvme: "NVMe",
    nfs: "NFS",
    s3: "S3",
    ha: "HA",
    lun: "LUN",
    tls: "TLS",
    iops: "IOPS",
    ns: "namespace",
    cs: "disk",
    server: "disk",
    mds: "metadata server",
    config: "settings",
    msm: "multi-system manager",
    sso: "single sign-on",
  }),
);
/** First words that only qualify the noun after them. */
const AREAS = new Set(words("iscsi nvme nfs s3 ha security alert backup directory"));
const METHODS: Record<string, string> = { GET: "read", HEAD: "read", POST: "create", PUT: "set", DELETE: "delete" };

/** The routes that declare their wording, as in `DELETE trash/*`. `*` matches a name, and `$1` stands for the first. */
export type Deeds = Record<string, [verb: string, object: string]>;

export interface ApiDocument {
  paths: Record<string, Record<string, { "x-cairn"?: { deed?: Deeds[string] } }>>;
}

export function deedsOf({ paths }: ApiDocument): Deeds {
  const deeds: Deeds = {};
  for (const [path, operations] of Object.entries(paths)) {
    const pattern = path.replace("/api/v1/", "").replace(/\{\w+\}/g, "*");
    for (const [method, operation] of Object.entries(operations)) {
      const deed = operation["x-cairn"]?.deed;
      if (deed) deeds[`${method.toUpperCase()} ${pattern}`] = deed;
    }
  }
  return deeds;
}

/**
 * The sentence for an audit event, from its fields or, if it has none, its text. `isDone` is false if it was refused,
 * denied or interrupted.
 */
export function auditSentence(
  event: AuditFields | string,
  isDone: boolean,
  format: Format,
  deeds: Deeds,
): AuditSentence {
  const audit = typeof event === "string" ? fieldsOfText(event, isDone) : event;
  const { kind, origin, outcome } = audit;
  let deed: Deed = { verb: "log in", object: "" };
  if (kind === "http") deed = ofRequest(audit, format, deeds);
  else if (kind === "command") deed = ofCommand(audit.words);
  else if (kind !== "login") return { text: capitalized(outcome), origin, outcome: "" };
  const details = deed.details?.length ? `(${deed.details.join(", ")})` : "";
  const parts = [isDone ? past(deed.verb) : `tried to ${deed.verb}`, deed.object, details];
  const why = outcome.trim().replace(/^(\(after .*?\)) (.*)/s, "$2 $1");
  return { text: `${capitalized(parts.filter(Boolean).join(" "))}.`, origin, outcome: why ? `It ${why}` : "" };
}

/** For an event of release 0.3.0, or of a cluster at its level. What is not understood becomes the outcome. */
function fieldsOfText(text: string, isDone: boolean): AuditFields {
  const [, origin = "", request = text] = /^\S+?(?:: | (.*?): )(.*)$/s.exec(text) ?? [];
  const unknown: AuditFields = { kind: "", origin, words: [], method: "", target: "", body: "", outcome: request };
  if (request.startsWith("the login ")) return { ...unknown, kind: "login", outcome: request.slice(10) };
  if (request.startsWith("cairn ")) {
    const starts = [...request.matchAll(SHELL_WORD)].map(({ index }) => index);
    const end = (!isDone && starts.find((at) => OUTCOME.test(request.slice(at)))) || request.length;
    const all = request.slice("cairn ".length, end).match(SHELL_WORD) ?? [];
    return { ...unknown, kind: "command", words: all, outcome: request.slice(end) };
  }
  const [, method, target = "", rest = ""] = /^([A-Z]+) (\/\S*) ?(.*)$/s.exec(request) ?? [];
  if (!method) return unknown;
  const body = leadingObject(rest) ?? "";
  // The text of an event has a limit, so the body may lack its end.
  const tail = body
    ? rest.slice(body.length)
    : rest.replace(/^\{.*?(?= (?:was refused|was interrupted|failed) |$)/s, "");
  const [, name, outcome = ""] = /^ ?(?:\(volume ("(?:[^"\\]|\\.)*")\))?(.*)$/s.exec(tail) ?? [];
  const volume = parsed(name);
  return {
    ...unknown,
    kind: "http",
    method,
    target,
    body,
    volume: typeof volume === "string" ? volume : null,
    outcome,
  };
}

function ofRequest({ method, target, body, volume }: AuditFields, format: Format, deeds: Deeds): Deed {
  const [, path = "", query = ""] = /^\/(?:api\/v1\/)?([^?]*)\??(.*)$/s.exec(target) ?? [];
  const segments = path.split("/").filter(Boolean).map(decoded);
  if (volume) segments[1] = volume;
  const fields = new Map<string, unknown>([...new URLSearchParams(query), ...Object.entries(parsed(body) ?? {})]);
  const deed = declaredDeed(method, segments, deeds) ?? deedOfPath(method, segments, fields);
  if (method === "DELETE" && segments.length === 2 && fields.get("trash") === "true" && fields.delete("trash")) {
    Object.assign(deed, { verb: "move", object: `${deed.object} to the trash` });
  }
  // Only a dry run that was denied is recorded, and those of release 0.3.0.
  if (fields.has("dry_run_size") || (fields.get("dry_run") === "true" && fields.delete("dry_run"))) {
    deed.verb = `check whether they could ${deed.verb}`;
  }
  const details = [...fields].flatMap(([key, value]) => detailsOf(key, value, format));
  return { ...deed, details };
}

function declaredDeed(method: string, segments: string[], deeds: Deeds): Deed | undefined {
  for (const [route, [verb, object]] of Object.entries(deeds)) {
    const [first, ...pattern] = route.split(/[ /]/);
    const fits = pattern.length === segments.length && pattern.every((it, at) => it === "*" || it === segments[at]);
    if (first !== method || !fits) continue;
    const names = segments.filter((_, at) => pattern[at] === "*");
    return { verb, object: object.replace(/\$(\d)/g, (_, number: string) => quoted(names[Number(number) - 1] ?? "")) };
  }
  return undefined;
}

/** A path alternates between collections and names, and may end with an action. */
function deedOfPath(method: string, segments: string[], fields: Map<string, unknown>): Deed {
  const rest = [...segments];
  let area = rest.length > 1 && AREAS.has(rest[0] ?? "") ? `${spelled(rest.shift() ?? "")} ` : "";
  let verb = METHODS[method] ?? "change";
  const things: string[] = [];
  for (let word = rest.shift(); word !== undefined; word = rest.shift(), area = "") {
    const isLast = rest.length === 0;
    const action = isLast && things.length > 0 && ["POST", "GET"].includes(method) && verbOf(word);
    const noun = area + spelled(singular(word));
    if (action) {
      verb = action;
    } else if (singular(word) === word) {
      if (isLast && method === "POST") verb = "request";
      things.unshift(`the ${noun}`);
    } else if (rest.length === 1 && method === "POST" && verbOf(rest[0] ?? "")) {
      things.unshift(withArticle(noun));
    } else if (!isLast) {
      things.unshift(`${noun} ${quoted(rest.shift() ?? "")}`);
    } else if (typeof fields.get("name") === "string") {
      things.unshift(`${noun} ${quoted(String(fields.get("name")))}`);
      fields.delete("name");
    } else {
      things.unshift(verb === "read" ? `the ${area}${spelled(word)}` : withArticle(noun));
    }
  }
  return { verb, object: things.join(" of ") };
}

/** The names of fields and settings that hold a number of bytes. */
const SIZE = /(^|[_.])(size|bytes|quota)$|^size_limit$/;

function detailsOf(key: string, value: unknown, format: Format): string[] {
  const isNothing =
    value == null || value === "" || value === "(hidden)" || (typeof value === "object" && !Object.keys(value).length);
  if (isNothing) return [];
  if (key === "(name)") return [plain(value)];
  const name = spelled(key.replace(/_(seconds|bytes)$/, ""));
  if (Array.isArray(value)) return [`${name} ${value.map(plain).join(" ")}`];
  if (typeof value === "object") {
    const noun = key === "values" ? "" : `${singular(name)} `;
    const entries = Object.entries(value).filter(([, it]) => key !== "keep" || it !== 0);
    const written = (at: string, it: unknown) =>
      typeof it === "number" && SIZE.test(at) ? format(it, "bytes") : plain(it);
    return entries.map(([at, it]) => `${noun}${at}${it === null ? " removed" : `=${written(at, it)}`}`);
  }
  if (typeof value === "number" && key.endsWith("_seconds")) return [`${name} ${format(value, "seconds")}`];
  if (typeof value === "number" && SIZE.test(key)) return [`${name} ${format(value, "bytes")}`];
  if (typeof value === "number" && key === "bandwidth_limit") return [`${name} ${format(value, "bytes")}/s`];
  if (["true", "false"].includes(plain(value))) return [`${name}: ${plain(value) === "true" ? "yes" : "no"}`];
  return [`${name} ${plain(value)}`];
}

const SHELL_WORD = /(?:'[^']*'?|\\.|[^\s'\\])+/gs;
const OUTCOME = /^(?:was refused|was interrupted|failed and may|ended with exit code) /;
/** The options before a command that take a value. */
const LEADING_OPTIONS = new Set(words("-c -o --cluster --output --mds-addr --msm"));
/** Nouns that follow another, as in `s3 user`. */
const SECOND_NOUNS = new Set(words("bucket channel export key object policy silence snapshot target user"));
/** Commands whose first operand is not the thing that they create. */
const SOURCE_FIRST = new Set(["volume import", "backup create"]);

/** The names behind a command's ids follow it as a comment. */
function ofCommand(recorded: string[]): Deed {
  const end = recorded.includes("#") ? recorded.indexOf("#") : recorded.length;
  const deed = ofTyped(recorded.slice(0, end));
  return { ...deed, details: [...recorded.slice(end + 1).map(unquoted), ...(deed.details ?? [])] };
}

function ofTyped(all: string[]): Deed {
  let start = 0;
  while (all[start]?.startsWith("-")) start += LEADING_OPTIONS.has(all[start] ?? "") ? 2 : 1;
  return deedOfWords(all.slice(start)) ?? { verb: "run", object: `the command ${quoted(`cairn ${all.join(" ")}`)}` };
}

/** A command is nouns, a verb and operands. The verb may share a word with a noun, as in `lun-add` and `rm-cs`. */
function deedOfWords(all: string[]): Deed | undefined {
  const depth = AREAS.has(all[0] ?? "") && SECOND_NOUNS.has(all[1] ?? "") ? 3 : 2;
  const hasVerb = (word = "") => word.split("-").some(verbOf);
  // `export create` starts with a noun that is also a verb.
  const at = hasVerb(all[depth - 1]) && /^[a-z0-9]+$/.test(all[0] ?? "") ? depth - 1 : hasVerb(all[0]) ? 0 : -1;
  const path = all.slice(0, at + 1).flatMap((word) => word.split("-"));
  const verbAt = path.findLastIndex(verbOf);
  const noun = spelled(path.toSpliced(verbAt, 1).join(" "));
  if (verbAt < 0 || noun === "" || !path.every((word) => /^[a-z0-9]+$/.test(word))) return undefined;
  const rest = all.slice(at + 1).filter((word) => word !== "-y" && word !== "--yes");
  const verb = verbOf(path[verbAt] ?? "") || "";
  const isName = (word?: string): word is string => word !== undefined && !/^-|^\(hidden\)$|^[^']*=/.test(word);
  const name = () => quoted(unquoted(rest.shift() ?? ""));
  let object = noun.endsWith("settings") ? `the ${noun}` : withArticle(noun);
  if (path.join(" ") === "snapshot create") {
    if (isName(rest[0]) && isName(rest[1])) object = [`of volume ${name()}`, name(), noun].reverse().join(" ");
  } else if (noun === "directory snapshot" && isName(rest[0]) && isName(rest[1])) {
    object = [`of directory ${name()}`, name(), verb === "restore" ? "from snapshot" : "snapshot"].reverse().join(" ");
  } else if (isName(rest[0]) && !SOURCE_FIRST.has(path.join(" ")) && (at === 0 || !all[at]?.includes("-"))) {
    object = `${noun} ${name()}`;
  }
  return { verb, object, details: rest.length > 0 ? [rest.join(" ")] : [] };
}

function verbOf(word: string): string | false {
  return SYNONYMS.get(word) ?? (VERBS.has(word) && word);
}

function past(verb: string): string {
  return verb.replace(/^\S+/, (it) => PAST.get(it) ?? it.replace(/([^aeiou])y$/, "$1i").replace(/e?$/, "ed"));
}

function singular(word: string): string {
  return SPELLINGS.has(word) ? word : word.replace(/ies$/, "y").replace(/([^su])s$/, "$1");
}

function spelled(text: string): string {
  return text.replace(/[-_]/g, " ").replace(/\S+/g, (word) => SPELLINGS.get(word) ?? word);
}

function withArticle(noun: string): string {
  return `${/^([aeio]|NVMe|NFS|S3|HA)/.test(noun) ? "an" : "a"} ${noun}`;
}

function capitalized(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

function quoted(name: string): string {
  return `“${name}”`;
}

function unquoted(word: string): string {
  return word.replace(/'([^']*)'|\\(.)/gs, "$1$2");
}

function plain(value: unknown): string {
  return typeof value === "string" ? value : JSON.stringify(value);
}

function decoded(segment: string): string {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

function parsed(json: string | undefined): object | string | undefined {
  try {
    return JSON.parse(json ?? "") as object | string;
  } catch {
    return undefined;
  }
}

/** The JSON object with which a text starts. */
function leadingObject(text: string): string | undefined {
  if (!text.startsWith("{")) return undefined;
  let depth = 0;
  for (const { 0: token, index } of text.matchAll(/"(?:[^"\\]|\\.)*"|[{}]/g)) {
    depth += token === "{" ? 1 : token === "}" ? -1 : 0;
    if (depth === 0) return text.slice(0, index + 1);
  }
  return undefined;
}
