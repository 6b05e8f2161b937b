// The settings of a storage that a login may change, and its removal.
import { StorageConfigService, type StorageDefinition } from "../../gen/quorate/guest/v1/storage_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { isOn, parseProperties, withProperties } from "../api/properties.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { storages } from "../state/resources.js";
import { href, navigate } from "../state/router.js";
import {
  CheckField,
  ChecksField,
  confirm,
  FieldGroup,
  FieldRow,
  FormDialog,
  type MenuItem,
  openDialog,
  SelectField,
  TextField,
  toast,
  useForm,
  useQuery,
} from "../ui/index.js";
import { CONTENT } from "./space.js";

/** The storage types that hold only guests' volumes, and no files. */
const BLOCK_TYPES = ["lvm", "lvmthin", "zfspool", "rbd"];
const PERIODS = ["last", "hourly", "daily", "weekly", "monthly", "yearly"] as const;
type Retention = Record<(typeof PERIODS)[number], string>;

/** Whether the user may edit `storage.cfg`. */
export const mayConfigure = () => can("/storage", "Datastore.Allocate");

/** The definitions of all storages that the user may see. */
export const useStorageConfig = () =>
  useQuery((signal) => client(StorageConfigService).getStorageConfig({}, { signal }), [], { watch: "storage.cfg" });

/** The settings of a definition, by key. */
export const settingsOf = ({ entries }: StorageDefinition) => new Map(entries.map(({ key, value }) => [key, value]));

function report(done: string, warnings: string[]): void {
  toast([done, ...warnings.map(sentence)].join(" "), warnings.length ? "warn" : "good");
}

function Settings({ definition, close }: { definition: StorageDefinition; close: () => void }) {
  const { name, type } = definition;
  const settings = settingsOf(definition);
  const hasFiles = !BLOCK_TYPES.includes(type);
  const kept = parseProperties(settings.get("prune-backups") ?? "");
  const initial = {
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
    limit: parseProperties(settings.get("bwlimit") ?? "").get("migration") ?? "",
    ...(Object.fromEntries(PERIODS.map((period) => [period, kept.get(`keep-${period}`) ?? ""])) as Retention),
  };
  const form = useForm({
    initial,
    validate: ({ content }) => ({ content: content.length === 0 && "Select at least one content type." }),
    async submit(values) {
      // Only what the user changed is sent, so concurrent changes of other keys survive.
      const changed = (...fields: (keyof typeof initial)[]) =>
        fields.some((field) => String(values[field]) !== String(initial[field]));
      const retention = PERIODS.filter((period) => Number(values[period]) > 0).map(
        (period) => `keep-${period}=${Number(values[period])}`,
      );
      const wanted = {
        disable: changed("enabled") && (values.enabled ? "" : "1"),
        content: changed("content") && values.content.join(","),
        comment: changed("comment") && values.comment.trim(),
        format: changed("format") && values.format,
        bwlimit:
          changed("limit") &&
          withProperties(settings.get("bwlimit") ?? "", { migration: values.limit && String(Number(values.limit)) }),
        "prune-backups": changed(...PERIODS) && retention.join(","),
      };
      const entries = Object.entries(wanted).flatMap(([key, value]) => (value ? [{ key, value }] : []));
      const removed = Object.entries(wanted).flatMap(([key, value]) =>
        value === "" && settings.has(key) ? [key] : [],
      );
      if (entries.length + removed.length === 0) return;
      report(
        `Storage ${name} was saved.`,
        (await client(StorageConfigService).updateStorage({ name, entries, delete: removed })).warnings,
      );
      if (initial.enabled && !values.enabled) navigate(href.cluster("storage"));
    },
  });
  const contents = Object.entries(CONTENT).flatMap(([value, label]) =>
    hasFiles || value === "images" || value === "rootdir" ? [{ value, label }] : [],
  );
  const keep = (period: keyof Retention) => (
    <TextField key={period} form={form} name={period} label={`Keep ${period}`} type="number" min={0} />
  );
  return (
    <FormDialog title={`Edit storage ${name}`} form={form} close={close} action="Save" wide>
      <ChecksField form={form} name="content" label="Content" options={contents} />
      <TextField form={form} name="comment" label="Comment" />
      <FieldRow>
        {hasFiles && (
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
      <CheckField
        form={form}
        name="enabled"
        label="Enabled"
        hint="Guests cannot start with disks on a disabled storage."
      />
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
    body: "Its data stays, but guests and backup jobs can no longer use it on any node. Its stored password or keyring is deleted, and only root on a node can add it again.",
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
