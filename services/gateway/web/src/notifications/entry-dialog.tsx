// Adding and editing a target or matcher.
import { type NotificationEntry, NotificationService } from "../../gen/quorate/cluster/v1/notification_pb.js";
import { client } from "../api/client.js";
import { CheckField, FieldRow, FormDialog, Notice, TextField, useForm } from "../ui/index.js";
import { FIELDS, TARGET_KINDS } from "./fields.js";
import { areHeaders, changedSettings, defaultsOf, valuesOf } from "./settings.js";

/** The text for a change that is based on an outdated list. */
export const STALE = {
  DIGEST_MISMATCH: "Somebody else changed the notification settings. Close this dialog, review them, then retry.",
};

interface Props {
  kind: string;
  entry?: NotificationEntry;
  digest: string;
  targets: string[];
  changed: () => unknown;
  close: () => void;
}

/** Edits `entry`, or adds one. It keeps no draft, since a URL or header can hold a credential. */
export function EntryDialog({ kind, entry, digest, targets, changed, close }: Props) {
  const stored = entry?.settings ?? defaultsOf(kind);
  const form = useForm({
    initial: valuesOf(entry?.name ?? "", stored),
    validate: ({ header, secret }) => ({
      header: !areHeaders(header) && "Write each header as Name: value.",
      secret: secret.some(({ name }) => !/^[^\s,=]+$/.test(name.trim())) && "Give each secret a name of one word.",
    }),
    errors: STALE,
    fields: { ALREADY_EXISTS: "name" },
    async submit(values) {
      const api = client(NotificationService);
      const request = { kind, name: values.name.trim(), settings: changedSettings(entry?.settings ?? {}, values) };
      await (entry
        ? api.updateNotificationEntry({ ...request, digest })
        : api.createNotificationEntry(request)
      ).finally(changed);
    },
  });
  const what = kind === "matcher" ? kind : `${TARGET_KINDS.get(kind) ?? kind} target`;
  const Fields = FIELDS.get(kind);
  return (
    <FormDialog
      title={entry ? `Edit ${what} ${entry.name}` : `Add ${what}`}
      form={form}
      close={close}
      action={entry ? "Save" : "Add"}
      wide
    >
      {entry?.problem && <Notice tone="warn">{entry.problem}</Notice>}
      <FieldRow>
        {!entry && <TextField form={form} name="name" label="Name" required />}
        <TextField form={form} name="comment" label="Comment" />
      </FieldRow>
      {Fields && <Fields form={form} entry={entry} targets={targets} />}
      <CheckField form={form} name="enabled" label="Enabled" />
    </FormDialog>
  );
}
