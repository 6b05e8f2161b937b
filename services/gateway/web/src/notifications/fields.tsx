// The fields of each kind of target, and of a matcher.
import type { ComponentChildren } from "preact";

import type { NotificationEntry } from "../../gen/quorate/cluster/v1/notification_pb.js";
import {
  Button,
  CheckField,
  ChecksField,
  Field,
  FieldGroup,
  FieldRow,
  type FormState,
  SelectField,
  TextArea,
  TextField,
} from "../ui/index.js";
import { hasContradiction, type Secret, type Values } from "./settings.js";

interface Props {
  form: FormState<Values>;
  entry?: NotificationEntry;
  /** The names of all targets. */
  targets: string[];
}

/** The options of a field. The first is the default, which also stands for an unset key. */
const choices = (current: string, labels: Record<string, string>) =>
  Object.entries(labels).map(([value, label], index) => ({ value: index || current ? value : "", label }));

const writeOnly = (entry?: NotificationEntry) => ({
  type: "password" as const,
  ...(entry?.hasSecret && { placeholder: "Unchanged", hint: "Enter it again if you change the connection." }),
});

const Mail = ({ form, needsSender }: Props & { needsSender?: boolean }) => (
  <>
    <FieldRow>
      <TextField form={form} name="mailto" label="Mail to" hint="Addresses, separated by commas" />
      <TextField form={form} name="mailto-user" label="Mail to users" hint="Such as root@pam" />
    </FieldRow>
    <FieldRow>
      <TextField form={form} name="from-address" label="Sender address" required={needsSender} />
      <TextField form={form} name="author" label="Sender name" />
    </FieldRow>
  </>
);

function Smtp(props: Props) {
  const { form, entry } = props;
  const modes = choices(form.values.mode, { tls: "TLS", starttls: "STARTTLS", insecure: "None" });
  const port = { starttls: "587", insecure: "25" }[form.values.mode] ?? "465";
  return (
    <>
      <FieldRow>
        <TextField form={form} name="server" label="Server" required />
        <SelectField form={form} name="mode" label="Encryption" options={modes} />
        <TextField form={form} name="port" label="Port" type="number" min={1} max={65535} placeholder={port} />
      </FieldRow>
      <FieldRow>
        <TextField form={form} name="username" label="User name" placeholder="No authentication" />
        <TextField form={form} name="password" label="Password" {...writeOnly(entry)} />
      </FieldRow>
      <Mail {...props} needsSender />
    </>
  );
}

const Gotify = ({ form, entry }: Props) => (
  <FieldRow>
    <TextField form={form} name="server" label="Server URL" type="url" required />
    <TextField form={form} name="token" label="Application token" required={!entry?.hasSecret} {...writeOnly(entry)} />
  </FieldRow>
);

function Secrets({ form, entry }: Props) {
  const secrets = form.values.secret;
  const row = (secret: Secret, index: number) => {
    const replace = (...by: Secret[]) =>
      form.set(
        "secret",
        secrets.flatMap((other) => (other === secret ? by : other)),
      );
    const isStored = entry?.settings.secret?.values.includes(`name=${secret.name}`);
    const bind = (key: keyof Secret) => ({
      value: secret[key],
      onInput: (event: Event) => replace({ ...secret, [key]: (event.currentTarget as HTMLInputElement).value }),
    });
    return (
      <FieldRow key={index}>
        <Field label={`Name of secret ${index + 1}`}>
          {(attributes) => <input {...attributes} {...bind("name")} type="text" autocomplete="off" />}
        </Field>
        <Field label={`Value of secret ${index + 1}`}>
          {(attributes) => (
            <div class="row">
              <input
                {...attributes}
                {...bind("value")}
                class="spacer"
                type="password"
                autocomplete="new-password"
                placeholder={isStored ? "Unchanged" : undefined}
              />
              <Button icon="trash" label={`Remove secret ${index + 1}`} onClick={() => replace()} />
            </div>
          )}
        </Field>
      </FieldRow>
    );
  };
  return (
    <FieldGroup title="Secrets">
      {secrets.map(row)}
      <div class="row">
        <Button small icon="plus" onClick={() => form.set("secret", [...secrets, { name: "", value: "" }])}>
          Add secret
        </Button>
        <small class="muted">
          Use one as {"{{ secrets.NAME }}"}. Enter all again if you change one, or the request.
        </small>
      </div>
    </FieldGroup>
  );
}

function Webhook(props: Props) {
  const { form } = props;
  return (
    <>
      <FieldRow>
        <TextField form={form} name="url" label="URL" required />
        <SelectField
          form={form}
          name="method"
          label="Method"
          options={choices(form.values.method, { post: "POST", put: "PUT", get: "GET" })}
        />
      </FieldRow>
      <TextArea
        form={form}
        name="header"
        label="Headers"
        rows={2}
        mono
        hint="One per line, such as Content-Type: application/json"
      />
      <TextArea
        form={form}
        name="body"
        label="Body"
        rows={3}
        mono
        hint='Such as {"text": "{{ escape title }}: {{ escape message }}"}'
      />
      <Secrets {...props} />
    </>
  );
}

const SEVERITIES = ["info", "notice", "warning", "error", "unknown"];
const CONTRADICTION = "No notification has all the stored severities at once. Select the ones that should match.";

const Matcher = ({ form, entry, targets }: Props) => (
  <>
    <ChecksField
      form={form}
      name="target"
      label="Targets"
      options={[...new Set([...targets, ...(entry?.settings.target?.values ?? [])])]}
    />
    <FieldGroup title="Conditions">
      <p class="muted">
        The severities, and each line of the other fields, are one condition. Without conditions, every notification
        matches.
      </p>
      <ChecksField
        form={form}
        name="match-severity"
        label="Severities"
        options={SEVERITIES}
        hint={entry && hasContradiction(entry.settings) ? CONTRADICTION : undefined}
      />
      <FieldRow>
        <TextArea
          form={form}
          name="match-field"
          label="Fields"
          rows={2}
          mono
          hint="Such as exact:type=vzdump or regex:hostname=^hp"
        />
        <TextArea form={form} name="match-calendar" label="Times" rows={2} mono hint="Such as mon..fri 8:00-17:00" />
      </FieldRow>
      <SelectField
        form={form}
        name="mode"
        label="Match if"
        options={choices(form.values.mode, { all: "All conditions hold", any: "Any condition holds" })}
      />
      <CheckField form={form} name="invert" label="Invert the result" />
    </FieldGroup>
  </>
);

/** The kinds of targets, with their labels. */
export const TARGET_KINDS = new Map(
  Object.entries({ smtp: "SMTP", sendmail: "Sendmail", gotify: "Gotify", webhook: "Webhook" }),
);

/** The fields, by kind. */
export const FIELDS = new Map<string, (props: Props) => ComponentChildren>(
  Object.entries({ smtp: Smtp, sendmail: Mail, gotify: Gotify, webhook: Webhook, matcher: Matcher }),
);
