// The fields that name the directories and buckets of a backup or a backup policy.

import { listText, parseList } from "../../lib/format";
import { Fields, TextField, useField } from "../../ui/fields";

export function useSources(before?: { directories?: string[]; buckets?: string[] }) {
  const [paths, names] = [useField(listText(before?.directories)), useField(listText(before?.buckets))];
  // A cluster of release 0.3.0 refuses these fields even if they are empty.
  const listOf = (text: string) => (parseList(text).length > 0 ? parseList(text) : undefined);
  const body = { directories: listOf(paths.value), buckets: listOf(names.value) };
  return {
    body,
    options: {
      directory: body.directories ?? (before?.directories?.length ? [""] : undefined),
      bucket: body.buckets ?? (before?.buckets?.length ? [""] : undefined),
    },
    fields: (
      <Fields>
        <TextField
          label="Directories"
          placeholder="/home"
          hint="Put a path with a comma in double quotes."
          {...paths}
        />
        <TextField label="Buckets" placeholder="photos, logs" {...names} />
      </Fields>
    ),
  };
}
