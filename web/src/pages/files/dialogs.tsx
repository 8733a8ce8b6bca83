// The dialogs that change the attributes of a file or directory, and that clone it.

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { api, call, live } from "../../api/client";
import { route, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { count, withWarnings } from "../../lib/format";
import { ActionDialog, Dialog } from "../../ui/dialogs";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Loaded } from "../../ui/layout";
import { COMPRESSIONS } from "../volumes/settings";

interface Subject {
  path: string;
  isDirectory: boolean;
}

const DOMAINS = ["disk", "host", "rack", "row", "room", "site"];

export function useAttributes(path: string) {
  const read = () => call(api.GET("/files/attributes", { params: { query: { path } } }));
  return useQuery({ ...live(["attributes", path], [], read), gcTime: 0 });
}

export function EditAttributes(subject: Subject) {
  const query = useAttributes(subject.path);
  if (query.data) return <AttributeForm {...subject} present={query.data} />;
  return (
    <Dialog title={`Attributes of ${subject.path}`}>
      <Loaded query={query}>{() => null}</Loaded>
    </Dialog>
  );
}

function AttributeForm({ path, isDirectory, present }: Subject & { present: Record<string, string> }) {
  const [old] = useState(present);
  const oldScheme = old.encoding?.includes("+") ? old.encoding : (old.replicas ?? "");
  const [scheme, domain, tier] = [useField(oldScheme), useField(old["failure-domain"] ?? ""), useField(old.tier ?? "")];
  const oldCompression = old.compression ?? "none";
  const method = useField(oldCompression);
  const recursive = useField(false);
  const redundancy = scheme.value.trim();
  const badScheme = !/^\d+([:+]\d+)?$/.test(redundancy) && "Write replicas as 3 or 3:2, or an encoding as 3+2.";
  // What lies below may differ in any of them.
  const wanted = (value: string, before?: string) => (recursive.value || value !== before ? value : undefined);
  const values = {
    [redundancy.includes("+") ? "encoding" : "replicas"]: wanted(redundancy, oldScheme),
    "failure-domain": wanted(domain.value, old["failure-domain"]),
    tier: wanted(tier.value, old.tier),
    compression: method.value === oldCompression && !old.compression ? undefined : wanted(method.value, oldCompression),
  };
  const pairs = Object.entries(values).flatMap(([key, value]) => (value === undefined ? [] : `${key}=${value}`));
  const {
    replicas,
    encoding,
    "failure-domain": failure_domain,
    tier: newTier,
    compression,
  }: Partial<Record<string, string>> = values;
  const body = { replicas, encoding, compression, failure_domain, tier: newTier ? Number(newTier) : undefined };
  return (
    <ActionDialog
      title={`Attributes of ${path}`}
      submit="Save"
      blocked={badScheme || (pairs.length === 0 && "Nothing is changed.")}
      command={cairn("file set -p", [path, ...pairs], { R: recursive.value })}
      seen={seenAt(
        route`/files/attributes?path=${path}`,
        old,
        "replicas",
        "encoding",
        "failure-domain",
        "tier",
        "compression",
      )}
      run={async (headers) => {
        const request = { params: { query: { path } }, body: { ...body, recursive: recursive.value }, headers };
        const change = await call(api.PATCH("/files/attributes", request));
        return withWarnings(
          change.changed > 1 ? `Changed ${count(change.changed)} entries.` : `Changed ${path}.`,
          change,
        );
      }}
    >
      <TextField
        label="Redundancy"
        hint="Replicas such as 3:2, or an encoding such as 3+2"
        error={badScheme}
        {...scheme}
      />
      <Fields>
        <SelectField label="Failure domain" options={DOMAINS} {...domain} />
        <SelectField label="Tier" options={["0", "1", "2", "3"]} {...tier} />
        {!old.encryption && <SelectField label="Compression" options={COMPRESSIONS} {...method} />}
      </Fields>
      {isDirectory && <Checkbox label="Also give these to everything below it" {...recursive} />}
      {path === "/" && <p>New volumes get these too.</p>}
    </ActionDialog>
  );
}

export function CloneFile({ path, isDirectory }: Subject) {
  const target = useField(`${path}-copy`);
  return (
    <ActionDialog
      title={`Clone ${path}`}
      submit="Clone"
      blocked={!target.value.startsWith("/") && "Enter a path that begins with a slash."}
      command={cairn("file clone -p", [path, target.value], { R: isDirectory })}
      run={async () => {
        await call(api.POST("/files/clones", { body: { source: path, target: target.value, recursive: isDirectory } }));
        return `Cloned ${path} to ${target.value}.`;
      }}
    >
      <p>
        The clone shares its data with the original until either is written.
        {isDirectory && " Each file below the directory is cloned at an instant of its own."}
      </p>
      <TextField label="Path of the clone" hint="From the root of the cluster. It must not exist." {...target} />
    </ActionDialog>
  );
}
