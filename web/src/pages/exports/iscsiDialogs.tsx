// The dialogs that change an iSCSI target.

import { type Schemas, api, call } from "../../api/client";
import { type Precondition, route, seenAt } from "../../api/seen";
import { cairn } from "../../lib/command";
import { listText, parseList, plural } from "../../lib/format";
import { navigate } from "../../lib/root";
import { ActionDialog } from "../../ui/dialogs";
import { Notice } from "../../ui/display";
import { Checkbox, Fields, SelectField, TextField, useField } from "../../ui/fields";
import { VolumeField } from "../volumes/VolumeField";
import { OPEN_TO_ALL, Unserved, without } from "./shared";

export type Target = Schemas["IscsiTarget"];

export const targetUrl = (name: string) => `/exports/iscsi/${encodeURIComponent(name)}`;

const at = (name: string) => ({ params: { path: { name } } });

export const seenTarget = (target: Target) =>
  seenAt(route`/iscsi/targets/${target.name}`, target, "iqn", "users", "allow", "insecure_allow_any");

/** One of a target's two access rules. Emptying its list never switches it off: that would admit more, not fewer. */
function useRule(before: string[] | null | undefined, isOnAtFirst = before != null) {
  const isOn = useField(isOnAtFirst);
  const text = useField(listText(before));
  const items = isOn.value ? parseList(text.value) : [];
  return {
    isOn,
    text,
    added: without(items, before ?? []),
    removed: isOn.value ? without(before ?? [], items) : [],
    isSwitchedOn: isOn.value && before == null,
    isSwitchedOff: !isOn.value && before != null,
  };
}

/** Creates a target, or changes who may use one. */
export function EditTarget({ target }: { target?: Target }) {
  const nameField = useField(target?.name ?? "");
  const [chap, allow] = [useRule(target?.users, !target || target.users != null), useRule(target?.allow)];
  const sha256 = useField(target?.chap === "sha256");
  const hash: Schemas["IscsiChapHash"] = sha256.value ? "sha256" : "any";
  const newHash = chap.isOn.value && hash !== (target?.chap ?? "any") ? hash : undefined;
  const anyField = useField(target?.insecure_allow_any ?? false);
  const name = nameField.value;
  const hasRule = chap.isOn.value || allow.isOn.value;
  const any = !hasRule && anyField.value;
  const isNarrower =
    [chap, allow].some((rule) => rule.isSwitchedOn || rule.removed.length > 0) || (target?.insecure_allow_any && !any);
  const options = { user: chap.added, chap: newHash, allow: allow.added };
  const removals = {
    "remove-user": chap.removed,
    "no-chap": chap.isSwitchedOff,
    disallow: allow.removed,
    "no-allow-list": allow.isSwitchedOff,
    [`insecure-allow-any=${any}`]: any !== target?.insecure_allow_any,
  };
  const command = target
    ? cairn("iscsi set", [], { target: name, ...options, ...removals })
    : cairn("iscsi create", [], {
        name: name || "NAME",
        ...options,
        "no-chap": !chap.isOn.value,
        "insecure-allow-any": any,
      });
  const run = async (headers: Precondition) => {
    if (target) {
      const body = {
        add_users: chap.added,
        remove_users: chap.removed,
        no_chap: chap.isSwitchedOff,
        chap: newHash,
        add_allowed: allow.added,
        remove_allowed: allow.removed,
        no_allow_list: allow.isSwitchedOff,
        insecure_allow_any: any,
      };
      await call(api.PATCH("/iscsi/targets/{name}", { ...at(name), body, headers }));
      return `Changed the access to ${name}.`;
    }
    const access = { users: chap.added, no_chap: !chap.isOn.value, chap: newHash, allow: allow.added };
    await call(api.POST("/iscsi/targets", { body: { name, ...access, insecure_allow_any: any } }));
    navigate(targetUrl(name));
    return `Created target ${name}. It is stopped.`;
  };
  return (
    <ActionDialog
      title={target ? `Access to ${name}` : "Create a target"}
      submit={target ? "Save" : "Create"}
      blocked={
        (name === "" && "Enter a name.") ||
        (target && chap.isSwitchedOn && chap.added.length === 0 && "Enter a CHAP account.") ||
        (allow.isSwitchedOn && allow.added.length === 0 && "Enter an initiator.") ||
        (command === cairn("iscsi set", [], { target: name }) && "Nothing is changed yet.")
      }
      loses={target && isNarrower && "Initiators that are no longer admitted are disconnected, and their I/O fails."}
      command={command}
      seen={target && seenTarget(target)}
      edits={target && command}
      run={run}
    >
      {!target && <TextField label="Name" hint="Lowercase letters, digits, dashes and dots" {...nameField} />}
      <Checkbox label="Require CHAP" {...chap.isOn} />
      {chap.isOn.value && (
        <>
          <TextField
            label="CHAP accounts"
            hint={target ? "Separated by commas" : "Separated by commas; empty for a generated one"}
            {...chap.text}
          />
          <Checkbox label="Accept only SHA-256, and not MD5" {...sha256} />
        </>
      )}
      <Checkbox label="Admit only listed initiators" {...allow.isOn} />
      {allow.isOn.value && (
        <TextField label="Initiators" hint="Names, IP addresses or networks, separated by commas" {...allow.text} />
      )}
      {!hasRule && <Checkbox label="Offer it beyond loopback without either" {...anyField} />}
      {any && <Notice tone="warn">{OPEN_TO_ALL}</Notice>}
    </ActionDialog>
  );
}

export function StartTarget({ name }: { name: string }) {
  return (
    <ActionDialog
      title={`Start ${name}`}
      submit="Start"
      command={cairn("iscsi start", [], { target: name })}
      run={async () => {
        await call(api.POST("/iscsi/targets/{name}/start", at(name)));
        return `Started ${name}.`;
      }}
    >
      <p>The gateways will offer this target.</p>
      <Unserved protocol="iscsi" />
    </ActionDialog>
  );
}

export function StopTarget({ target }: { target: Target }) {
  const { name, sessions } = target;
  // Without force the server refuses if an initiator has connected since this dialog was opened.
  const force = sessions.length > 0;
  return (
    <ActionDialog
      title={`Stop ${name}`}
      submit="Stop"
      loses={
        force &&
        `This closes ${plural(sessions.length, "session")}. The initiators get I/O errors, and lose what they have not written yet.`
      }
      command={cairn("iscsi stop", [], { target: name, force })}
      seen={seenTarget(target)}
      run={async (headers) => {
        await call(api.POST("/iscsi/targets/{name}/stop", { params: { path: { name }, query: { force } }, headers }));
        return `Stopped ${name}.`;
      }}
    >
      <p>The gateways will no longer offer this target.</p>
    </ActionDialog>
  );
}

export function DeleteTarget({ target }: { target: Target }) {
  const { name, luns } = target;
  return (
    <ActionDialog
      title={`Delete target ${name}`}
      submit="Delete"
      loses="Its LUN numbers and its access rules are lost. Its volumes are kept."
      command={cairn("iscsi delete", [], { target: name })}
      seen={[seenTarget(target), seenAt(route`/iscsi/targets/${name}/luns`, { total: luns.length }, "total")]}
      run={async (headers) => {
        await call(api.DELETE("/iscsi/targets/{name}", { ...at(name), headers }));
        navigate("/exports/iscsi", { replace: true });
        return `Deleted target ${name}.`;
      }}
    />
  );
}

export function AddLun({ name }: { name: string }) {
  const [volume, readOnly] = [useField(""), useField(false)];
  const sector = useField<Schemas["IscsiSectorFormat"] | "">("");
  const options = {
    target: name,
    volume: volume.value || "VOLUME",
    "sector-size": sector.value,
    "read-only": readOnly.value,
  };
  return (
    <ActionDialog
      title={`Add a LUN to ${name}`}
      submit="Add"
      blocked={volume.value === "" && "Enter a volume."}
      command={cairn("iscsi lun create", [], options)}
      run={async () => {
        const body = { volume: volume.value, sector_size: sector.value || undefined, read_only: readOnly.value };
        await call(api.POST("/iscsi/targets/{name}/luns", { ...at(name), body }));
        return `Added ${volume.value} to ${name}.`;
      }}
    >
      <Fields>
        <VolumeField {...volume} />
        <SelectField label="Sector size" options={[["", "As before, or 512"], "512", "512e", "4096"]} {...sector} />
      </Fields>
      <Checkbox label="Read-only" {...readOnly} />
    </ActionDialog>
  );
}

export function RemoveLun({ name, row }: { name: string; row: Schemas["IscsiLun"] }) {
  const { lun } = row;
  return (
    <ActionDialog
      title={`Remove LUN ${lun} from ${name}`}
      submit="Remove"
      loses="Initiators lose this disk at once, with what they have not written to it yet. The volume is kept."
      command={cairn("iscsi lun delete", [], { target: name, lun })}
      seen={seenAt(route`/iscsi/targets/${name}/luns`, row, "lun", "volume_id")}
      run={async (headers) => {
        await call(api.DELETE("/iscsi/targets/{name}/luns/{lun}", { params: { path: { name, lun } }, headers }));
        return `Removed LUN ${lun}.`;
      }}
    />
  );
}
