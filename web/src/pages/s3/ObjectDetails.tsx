// The type, tags, encryption and retention of an object, and the dialogs that change them.

import { type Schemas, api, call, messageOf } from "../../api/client";
import { type Precondition, route, seenAt, useOnce } from "../../api/seen";
import { cairn } from "../../lib/command";
import { bytes, capitalize, dateTime } from "../../lib/format";
import { Action, ActionDialog, Dialog } from "../../ui/dialogs";
import { Badge, Facts, None, Notice } from "../../ui/display";
import { Fields, SelectField, TextField, useField } from "../../ui/fields";
import { Skeleton } from "../../ui/layout";
import { type Subject, paramsOf } from "./objectActions";
import { MODES, type Mode } from "./protection";
import { encryptionText, pairOf, parseTags, tagsText, useSettings } from "./shared";

type Details = Schemas["S3ObjectDetails"];
type Props = Subject & { details: Details };

export function ObjectDetails(subject: Subject) {
  const read = () => call(api.GET("/s3/buckets/{name}/object-details", { params: paramsOf(subject) }));
  const { data: details, error } = useOnce(read);
  return (
    <Dialog title={subject.entry.key}>
      {details && <Shown {...subject} details={details} />}
      {!details && (error ? <Notice tone="bad">{messageOf(error)}</Notice> : <Skeleton />)}
    </Dialog>
  );
}

function Shown(props: Props) {
  const { size, modified, etag, version, content_type, tags, encryption, retention, legal_hold } = props.details;
  const settings = useSettings(props.bucket, { enabled: true }).data;
  const noLock = !settings?.object_lock && "The bucket has no object lock.";
  return (
    <>
      {props.details.has_public_acl && (
        <Notice tone="warn">Anyone can read this object, by its access control list.</Notice>
      )}
      <Facts>
        {{
          Size: bytes(size),
          Modified: modified != null && dateTime(modified),
          Type: content_type ?? <None>Not given</None>,
          Version: version && <code>{version}</code>,
          ETag: <code>{etag}</code>,
          Tags: tags.length > 0 ? tags.map((tag) => <Badge key={tag.key}>{pairOf(tag)}</Badge>) : <None>None</None>,
          Encryption: encryptionText(encryption),
          Retention: retention ? `${capitalize(retention.mode)}, until ${dateTime(retention.until)}` : "None",
          "Legal hold": legal_hold ? "On" : "Off",
        }}
      </Facts>
      <div className="row wrapping">
        <Action needs="admin" dialog={<EditTags {...props} />}>
          Edit tags
        </Action>
        <Action needs="admin" blocked={noLock} dialog={<Retain {...props} />}>
          Set retention
        </Action>
        <Action needs="admin" blocked={noLock} dialog={<Hold {...props} />}>
          {legal_hold ? "Lift" : "Place"} legal hold
        </Action>
      </div>
    </>
  );
}

/** What the dialogs share: the object as it was shown, with the field that they change. */
function seenObject({ bucket, entry: { key, version }, details }: Props, field: keyof Details) {
  const path = route`/s3/buckets/${bucket}/object-details?key=${key}` + (version ? route`&version=${version}` : "");
  return seenAt(path, details, "etag", "modified", field);
}

function commandOf({ bucket, entry: { key, version } }: Props, options: Parameters<typeof cairn>[2]): string {
  return cairn("s3 object set", [bucket, key], { "version-id": version, ...options });
}

async function save(props: Props, body: Schemas["S3ObjectChange"], headers: Precondition): Promise<string> {
  await call(api.PATCH("/s3/buckets/{name}/object-details", { params: paramsOf(props), body, headers }));
  return `Changed ${props.entry.key}.`;
}

function EditTags(props: Props) {
  const text = useField(tagsText(props.details.tags));
  const tags = parseTags(text.value, props.details.tags);
  return (
    <ActionDialog
      title={`Tags of ${props.entry.key}`}
      submit="Save"
      command={commandOf(props, { tag: tags.length > 0 ? tags.map(pairOf) : [""] })}
      seen={seenObject(props, "tags")}
      edits={tags}
      run={(headers) => save(props, { tags }, headers)}
    >
      <TextField
        label="Tags"
        placeholder="class=temp, team=db"
        hint="Put a tag that has a comma in double quotes. Lifecycle rules and policies may act on tags."
        {...text}
      />
    </ActionDialog>
  );
}

function Retain(props: Props) {
  const [mode, date] = [useField<Mode>(props.details.retention?.mode ?? "governance"), useField("")];
  const day = date.value.trim();
  const until = Date.parse(day) / 1000;
  const isDate = Number.isInteger(until) && new Date(until * 1000).toISOString() === `${day}T00:00:00.000Z`;
  const error = !isDate && "Enter a date such as 2031-01-31.";
  return (
    <ActionDialog
      title={`Retention of ${props.entry.key}`}
      submit="Retain"
      blocked={error}
      loses={mode.value === "compliance" && "Nobody can shorten it, or delete this version except with its bucket."}
      command={commandOf(props, { [`${mode.value}-until`]: isDate ? day : "DATE" })}
      seen={seenObject(props, "retention")}
      run={(headers) => save(props, { retention: { mode: mode.value, until } }, headers)}
    >
      <p>This version cannot be deleted until then. An existing retention can only be extended.</p>
      <Fields>
        <SelectField<Mode> label="Mode" options={MODES} {...mode} />
        <TextField label="Until (UTC)" placeholder="YYYY-MM-DD" error={error} {...date} />
      </Fields>
    </ActionDialog>
  );
}

function Hold(props: Props) {
  const isOn = !props.details.legal_hold;
  return (
    <ActionDialog
      title={`${isOn ? "Place a legal hold on" : "Lift the legal hold of"} ${props.entry.key}`}
      submit={isOn ? "Place" : "Lift"}
      command={commandOf(props, { [`legal-hold=${isOn}`]: true })}
      seen={seenObject(props, "legal_hold")}
      run={(headers) => save(props, { legal_hold: isOn }, headers)}
    >
      <p>A version cannot be deleted while it has a legal hold.</p>
    </ActionDialog>
  );
}
