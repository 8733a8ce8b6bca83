// The fields that describe a new access key, with their values for the API and for the command line.

import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";

const LIFETIMES: [string, string][] = [
  ["", "Never"],
  ["1", "In 1 day"],
  ["30", "In 30 days"],
  ["90", "In 90 days"],
  ["365", "In 1 year"],
];

/** An existing key pair to import. */
export function useImportedPair() {
  const [access, secret] = [useField(""), useField("")];
  return {
    body: { access_key: access.value || undefined, secret_key: secret.value || undefined },
    options: { "access-key": access.value, "secret-file": access.value && "FILE" },
    problem: (access.value === "") !== (secret.value === "") && "Enter both keys of the pair, or neither.",
    fields: (
      <Fields>
        <TextField label="Existing access key" placeholder="Generate one" {...access} />
        <TextField label="Existing secret key" type="password" autoComplete="new-password" {...secret} />
      </Fields>
    ),
  };
}

/** What a key may reach, and for how long. */
export function useKeyLimits(buckets: string[]) {
  const [bucket, prefix, days, readOnly] = [useField(""), useField(""), useField(""), useField(false)];
  return {
    body: {
      bucket: bucket.value || undefined,
      prefix: prefix.value || undefined,
      read_only: readOnly.value,
      expires_in_seconds: days.value ? Number(days.value) * 86_400 : undefined,
    },
    options: {
      bucket: bucket.value,
      prefix: prefix.value,
      "read-only": readOnly.value,
      "expires-in": days.value && `${days.value}d`,
    },
    problem: prefix.value !== "" && bucket.value === "" && "A prefix needs a bucket.",
    fields: (
      <>
        <Fields>
          <TextField label="Bucket" placeholder="All" suggestions={buckets} {...bucket} />
          <TextField label="Prefix" placeholder="All objects" {...prefix} />
          <SelectField label="Expires" options={LIFETIMES} {...days} />
        </Fields>
        <Checkbox label="Read-only" {...readOnly} />
      </>
    ),
  };
}
