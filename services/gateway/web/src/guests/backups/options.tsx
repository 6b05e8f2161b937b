// The options of a backup, for one guest or several.
import { BackupMode, Compression } from "../../../gen/quorate/guest/v1/backup_pb.js";
import type { StorageResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { CheckField, FieldRow, type FormState, Notice, SelectField, TextField } from "../../ui/index.js";
import { storageOption, writableStorages } from "../actions/choices.js";

/** The values of `BackupFields`. */
export type BackupValues = { storage: string; mode: string; compress: string; notes: string; protected: boolean };

/** The values of `mode`. */
export const MODES = [
  { value: "snapshot", label: "Snapshot (no downtime)" },
  { value: "stop", label: "Stop and restart" },
];
/** The values of `compress`, as in `jobs.cfg`. */
export const COMPRESSIONS = [
  { value: "zstd", label: "zstd (recommended)" },
  { value: "gzip", label: "gzip" },
  { value: "lzo", label: "LZO" },
  { value: "0", label: "None" },
];
const COMPRESSION: Record<string, Compression> = {
  zstd: Compression.ZSTD,
  gzip: Compression.GZIP,
  lzo: Compression.LZO,
  0: Compression.NONE,
  1: Compression.LZO,
};

/** The storages that take backups on any of the nodes, each once. */
export function backupStorages(nodes: string[]): StorageResource[] {
  return [
    ...new Map(
      nodes.flatMap((node) => writableStorages(node, "backup")).map((storage) => [storage.name, storage]),
    ).values(),
  ];
}

/** The initial values. */
export function backupDefaults(storages: StorageResource[]): BackupValues {
  return {
    storage: storages[0]?.name ?? "",
    mode: "snapshot",
    compress: "zstd",
    notes: "{{guestname}}",
    protected: false,
  };
}

/** The request for a guest's backup. */
export function backupRequest(vmid: number, values: BackupValues) {
  const mode = values.mode === "stop" ? BackupMode.STOP : BackupMode.SNAPSHOT;
  return {
    vmid,
    storage: values.storage,
    mode,
    compression: COMPRESSION[values.compress],
    notes: values.notes,
    protected: values.protected,
  };
}

/** Storage, mode, compression and notes. */
export function BackupFields<V extends BackupValues>({
  form,
  storages,
}: {
  form: FormState<V>;
  storages: StorageResource[];
}) {
  if (!storages.length)
    return (
      <Notice tone="warn">
        No storage that you may write to accepts backups. Add the content type "backup" in a storage's settings.
      </Notice>
    );
  return (
    <>
      <SelectField
        form={form}
        name="storage"
        label="Storage"
        options={storages.map(storageOption)}
        hint="The storage's retention policy, if it has one, then prunes older backups."
      />
      <FieldRow>
        <SelectField form={form} name="mode" label="Mode" options={MODES} />
        <SelectField form={form} name="compress" label="Compression" options={COMPRESSIONS} />
      </FieldRow>
      <TextField
        form={form}
        name="notes"
        label="Notes"
        hint="{{guestname}}, {{vmid}}, {{node}} and {{cluster}} are replaced."
      />
      <CheckField
        form={form}
        name="protected"
        label="Protect from pruning and deletion"
        hint="Only root on a node can lift the protection."
      />
    </>
  );
}
