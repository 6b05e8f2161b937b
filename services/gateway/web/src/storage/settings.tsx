// The settings of a storage and its removal.
import { StorageConfigService, type StorageDefinition } from "../../gen/quorate/guest/v1/storage_pb.js";
import { client } from "../api/client.js";
import { existing, rebased } from "../api/edits.js";
import { isOn, parseProperties, withProperties } from "../api/properties.js";
import { rootHeaders } from "../api/root-password.js";
import { NO_PROOF, ROOT_ERRORS, ROOT_FIELDS, RootPassword } from "../login/root-password.js";
import { can, mayActAsRoot } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { storages } from "../state/resources.js";
import { href, navigate } from "../state/router.js";
import {
  Advanced,
  CheckField,
  confirm,
  FieldGroup,
  FieldRow,
  FormDialog,
  type MenuItem,
  openDialog,
  SelectField,
  TextField,
  useForm,
  useQuery,
} from "../ui/index.js";
import { ContentField, HostFields, NodesField, report, WHY_ROOT } from "./fields.js";
import { CONTENT } from "./space.js";
import { BLANK, type HostValues, hasFiles, isFixed, printed, settingIn, TYPES } from "./types.js";
import { StorageUsers } from "./users.js";

const PERIODS = ["last", "hourly", "daily", "weekly", "monthly", "yearly"] as const;
type Retention = Record<(typeof PERIODS)[number], string>;

/** Whether the user may edit `storage.cfg`. */
export const mayConfigure = () => can("/storage", "Datastore.Allocate");

/** The definitions of all storages that the user may see. */
export const useStorageConfig = () =>
  useQuery((signal) => client(StorageConfigService).getStorageConfig({}, { signal }), [], { watch: "storage.cfg" });

/** The settings of a definition, by key. */
export const settingsOf = ({ entries }: StorageDefinition) => new Map(entries.map(({ key, value }) => [key, value]));

/** The settings as the values of their fields. A flag may have no value, and `is_mountpoint` a path. */
function hostValues(settings: Map<string, string>): HostValues {
  const stored = Object.entries(BLANK).map(([key, blank]) => {
    const value = settings.get(key);
    return [key, value === undefined ? blank : blank === "" ? value : value.startsWith("/") || isOn(value || "1")];
  });
  return Object.fromEntries(stored);
}

/** The values of the form for a definition. */
function valuesOf(definition: StorageDefinition) {
  const { name } = definition;
  const settings = settingsOf(definition);
  const kept = parseProperties(settings.get("prune-backups") ?? "");
  return {
    ...hostValues(settings),
    nodes:
      settings
        .get("nodes")
        ?.split(/[,;\s]+/)
        .filter(Boolean)
        .sort() ?? [],
    ...NO_PROOF,
    enabled: !settings.has("disable") || !isOn(settings.get("disable") || "1"),
    content:
      settings
        .get("content")
        ?.split(/[,;\s]+/)
        .filter((content) => content in CONTENT) ??
      storages.value.find((storage) => storage.name === name)?.content ??
      [],
    comment: settings.get("comment") ?? "",
    format: settings.get("format") ?? "",
    check: settings.get("check-schedule") ?? "",
    limit: parseProperties(settings.get("bwlimit") ?? "").get("migration") ?? "",
    ...(Object.fromEntries(PERIODS.map((period) => [period, kept.get(`keep-${period}`) ?? ""])) as Retention),
  };
}

function Settings({ definition, close }: { definition: StorageDefinition; close: () => void }) {
  const { name, type } = definition;
  const inputs = (TYPES[type]?.inputs ?? []).filter(({ key }) => !isFixed(type, key));
  const initial = valuesOf(definition);
  /** The changes that need the root password. */
  const reserved = (values: typeof initial): Record<string, string> => ({
    ...Object.fromEntries(
      inputs.filter(({ key }) => values[key] !== initial[key]).map(({ key }) => [key, printed(key, values)]),
    ),
    ...(String([...values.nodes].sort()) !== String(initial.nodes) && { nodes: values.nodes.join(",") }),
  });
  const needsRoot = (values: typeof initial) => Object.keys(reserved(values)).length > 0;
  const form = useForm({
    initial,
    errors: ROOT_ERRORS,
    fields: ({ reason, message }) =>
      reason === "STORAGE_INVALID" ? settingIn(message, inputs) : ROOT_FIELDS[reason],
    validate: ({ content, username, password }) => ({
      content: content.length === 0 && "Select at least one content type.",
      username: type === "cifs" && password && !username.trim() && "A password needs a user name.",
    }),
    async submit(edited) {
      // Only what the user changed is sent. A key that holds several values keeps the others as they are now.
      const changed = (...fields: (keyof typeof initial)[]) =>
        fields.some((field) => String(edited[field]) !== String(initial[field]));
      const config = await client(StorageConfigService).getStorageConfig({});
      const current = existing(config.storages.find((storage) => storage.name === name));
      const [settings, values] = [settingsOf(current), rebased(initial, edited, valuesOf(current))];
      const retention = PERIODS.filter((period) => Number(values[period]) > 0).map(
        (period) => `keep-${period}=${Number(values[period])}`,
      );
      const wanted = {
        ...reserved(edited),
        ...("nodes" in reserved(edited) && { nodes: values.nodes.join(",") }),
        disable: changed("enabled") && (values.enabled ? "" : "1"),
        content: changed("content") && values.content.join(","),
        comment: changed("comment") && values.comment.trim(),
        format: changed("format") && values.format,
        "check-schedule": changed("check") && values.check.trim(),
        bwlimit:
          changed("limit") &&
          withProperties(settings.get("bwlimit") ?? "", { migration: values.limit && String(Number(values.limit)) }),
        "prune-backups": changed(...PERIODS) && retention.join(","),
      };
      const entries = Object.entries(wanted).flatMap(([key, value]) => (value ? [{ key, value }] : []));
      const removed = Object.entries(wanted).flatMap(([key, value]) =>
        value === "" && settings.has(key) ? [key] : [],
      );
      // Guest access has no password, and the mount rejects one without a user name.
      if (type === "cifs" && removed.includes("username")) removed.push("password");
      if (entries.length + removed.length === 0) return;
      const headers = needsRoot(edited) ? rootHeaders(edited) : {};
      const { warnings } = await client(StorageConfigService).updateStorage(
        { name, entries, delete: removed, digest: config.digest },
        { headers },
      );
      report(`Storage ${name} was saved.`, warnings);
      if (initial.enabled && !edited.enabled) navigate(href.cluster("storage"));
    },
  });
  const keep = (period: keyof Retention) => (
    <TextField key={period} form={form} name={period} label={`Keep ${period}`} type="number" min={0} />
  );
  return (
    <FormDialog title={`Edit storage ${name}`} form={form} close={close} action="Save" wide>
      <ContentField form={form} type={type} />
      <TextField form={form} name="comment" label="Comment" />
      <FieldRow>
        {hasFiles(type) && (
          <SelectField
            form={form}
            name="format"
            label="Format of new disks"
            options={[{ value: "", label: "Default" }, "raw", "qcow2"]}
          />
        )}
        <TextField
          form={form}
          name="limit"
          label="Migration bandwidth"
          type="number"
          min={0}
          unit="KiB/s"
          placeholder="Cluster default"
        />
      </FieldRow>
      {form.values.content.includes("backup") && (
        <FieldGroup title="Backup retention per guest">
          <FieldRow>{PERIODS.slice(0, 3).map(keep)}</FieldRow>
          <FieldRow>{PERIODS.slice(3).map(keep)}</FieldRow>
          <p class="muted">If all are empty, every backup is kept. A backup job's own retention takes precedence.</p>
        </FieldGroup>
      )}
      {type === "restic" && (
        <TextField
          form={form}
          name="check"
          label="Read all backups back"
          placeholder="monthly"
          suggestions={["monthly", "sat 03:00", "never"]}
          hint="A schedule like that of a backup job, or never"
        />
      )}
      <CheckField
        form={form}
        name="enabled"
        label="Enabled"
        hint="Guests cannot start with disks on a disabled storage."
      />
      {initial.enabled && !form.values.enabled && <StorageUsers name={name} />}
      {mayActAsRoot() && (
        <Advanced title="Nodes and connection">
          <HostFields form={form} inputs={inputs} exists />
          <NodesField form={form} listed={initial.nodes} />
        </Advanced>
      )}
      {needsRoot(form.values) && <RootPassword form={form} why={WHY_ROOT} />}
    </FormDialog>
  );
}

/** Opens the settings of a storage, as they are now. */
export async function editStorage(name: string): Promise<void> {
  const definition = (await client(StorageConfigService).getStorageConfig({})).storages.find(
    (storage) => storage.name === name,
  );
  if (!definition) throw new Error(`Storage ${name} no longer exists`);
  openDialog((close) => <Settings definition={definition} close={close} />);
}

function removeStorage(name: string): void {
  confirm({
    title: `Remove storage ${name}?`,
    body: (
      <>
        <p>
          Its data stays, but guests and backup jobs can no longer use it on any node. Its stored password or keyring is
          deleted, and adding it again takes a host's root password. The password of encrypted backups is kept in
          /etc/pve/priv/storage.
        </p>
        <StorageUsers name={name} />
      </>
    ),
    action: "Remove storage",
    danger: true,
    typed: name,
    run: async () =>
      report(`Storage ${name} was removed.`, (await client(StorageConfigService).removeStorage({ name })).warnings),
  });
}

/** The actions on a storage's definition. */
export function settingsMenu(name: string): MenuItem[] {
  return [
    { label: "Edit", icon: "edit", disabled: readOnly.value, run: () => editStorage(name) },
    name !== "local" && {
      label: "Remove",
      icon: "trash",
      danger: true,
      disabled: readOnly.value,
      run: () => removeStorage(name),
    },
  ];
}
