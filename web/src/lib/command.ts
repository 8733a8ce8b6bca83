// The `cairn` commands that the console shows beside its actions.

/** A word as a POSIX shell must be given it. */
export function quote(word: string): string {
  return /^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

/** The command line takes a tag with a bare comma for a list. */
export const oneTag = (tag: string): string => tag.replaceAll(",", "\\,");

/** `true` is a flag, a list repeats its option, and an empty value leaves the option out. */
type Options = Record<string, string | number | boolean | string[] | null | undefined>;

/** `cairn("volume create", ["vm1", "10G"], { tier: 1 })` is `cairn volume create vm1 10G --tier 1`. */
export function cairn(command: string, operands: (string | number)[] = [], options: Options = {}): string {
  const flags = Object.entries(options).flatMap(([name, value]) => {
    const flag = name.length === 1 ? `-${name}` : `--${name}`;
    if (value === true) return [flag];
    if (value == null || value === false || value === "") return [];
    const given = Array.isArray(value) ? value : [String(value)];
    const values = name === "tag" && !command.startsWith("s3 ") ? given.map(oneTag) : given;
    return values.flatMap((text) => (text.startsWith("-") ? [`${flag}=${text}`] : [flag, text]));
  });
  const names = operands.map(String);
  // A name that starts with a dash would be read as an option.
  const words = names.some((name) => name.startsWith("-")) ? [...flags, "--", ...names] : [...names, ...flags];
  return ["cairn", command, ...words.map(quote)].join(" ");
}
