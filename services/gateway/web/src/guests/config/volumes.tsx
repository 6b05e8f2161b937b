/** Resizing, moving and deleting the volumes of a guest. */
import { BackupService } from "../../../gen/quorate/guest/v1/backup_pb.js";
import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { guestClient } from "../../api/client.js";
import { guestLabel, isContainer, isRunning } from "../../state/resources.js";
import { startTask } from "../../tasks/start.js";
import {
  bytes,
  CheckField,
  confirm,
  FormDialog,
  type MenuItem,
  openDialog,
  SelectField,
  TextField,
  useForm,
} from "../../ui/index.js";
import { bootAfterDeleting } from "./boot-slot.js";
import { permitted } from "./devices.js";
import { fileOf, propertiesOf, sizeBytes, storageOf, volumeOf } from "./model.js";
import { diskStorages, holdsFiles } from "./sources.js";
import { CHANGE_ERRORS, guarded, type Subject, save, typeOf } from "./store.js";

/** Bytes in a GiB. */
export const GIB = 2 ** 30;

/** The limits of a disk's size. */
export const DISK_SIZE = {
  type: "number",
  unit: "GiB",
  min: 0.001,
  max: 131_072,
  step: 0.001,
  required: true,
} as const;

interface Props {
  subject: Subject;
  disk: string;
  close: () => void;
}

const sizeOf = ({ state }: Subject, disk: string) => sizeBytes(propertiesOf(disk, state.current.get(disk)).get("size"));

function Resize({ subject, disk, close }: Props) {
  const { guest } = subject;
  const present = sizeOf(subject, disk);
  const form = useForm({
    initial: { size: String(Math.floor(present / GIB) + 1) },
    validate: ({ size }) => ({
      size: size !== "" && Number(size) * GIB <= present && `A disk can only grow. Enter more than ${bytes(present)}.`,
    }),
    errors: CHANGE_ERRORS,
    fields: { FIELD_INVALID: "size", STORAGE_FULL: "size" },
    submit: ({ size }) =>
      guarded(subject, [disk], ({ digest }) => {
        const request = { vmid: guest.vmid, type: typeOf(guest), disk, digest };
        return guestClient(GuestService, guest).resizeDisk({ ...request, size: `${Math.ceil(Number(size) * 1024)}M` });
      }),
  });
  const after = isContainer(guest) ? "Its file system grows with it." : "Afterwards, grow the partition inside the VM.";
  return (
    <FormDialog title={`Resize ${disk}`} form={form} close={close} action="Resize">
      <TextField
        form={form}
        name="size"
        label="New size"
        {...DISK_SIZE}
        hint={`It has ${bytes(present)} now. ${after}`}
      />
    </FormDialog>
  );
}

function Move({ subject, disk, close }: Props) {
  const { guest, state } = subject;
  const volume = volumeOf(disk, state.current.get(disk));
  const targets = diskStorages(guest.node, isContainer(guest), sizeOf(subject, disk));
  const hasFormat = (storage: string) => !isContainer(guest) && disk !== "tpmstate0" && holdsFiles(storage);
  const form = useForm({
    initial: {
      storage: targets.find(({ value }) => value !== storageOf(volume))?.value ?? "",
      format: "",
      remove: true,
    },
    errors: CHANGE_ERRORS,
    submit: ({ storage, format, remove }) =>
      guarded(subject, [disk], ({ digest }) => {
        const request = { vmid: guest.vmid, type: typeOf(guest), disk, storage, digest, delete: remove };
        return startTask(`Move ${disk} of ${guestLabel(guest)} to ${storage}`, (options) =>
          guestClient(BackupService, guest).moveDisk(
            { ...request, format: hasFormat(storage) ? format : isContainer(guest) ? "" : "raw" },
            options,
          ),
        );
      }),
  });
  const formats = [
    { value: "", label: "Keep" },
    { value: "qcow2", label: "qcow2 (allows snapshots)" },
    { value: "raw", label: "raw" },
  ];
  return (
    <FormDialog title={`Move ${disk}`} form={form} close={close} action="Move">
      <SelectField
        form={form}
        name="storage"
        label="Target storage"
        options={targets}
        required
        hint={`It is on ${storageOf(volume)} now.`}
      />
      {hasFormat(form.values.storage) && <SelectField form={form} name="format" label="Format" options={formats} />}
      <CheckField
        form={form}
        name="remove"
        label="Delete the source after the move"
        hint="Otherwise it stays as an unused disk."
      />
    </FormDialog>
  );
}

/** The menu item that grows a disk. */
export const resizeItem = (subject: Subject, disk: string): MenuItem =>
  !subject.guest.template && {
    label: "Resize…",
    icon: "plus",
    disabled: subject.state.pending.includes(disk) && "Apply or revert its pending change first.",
    run: () => openDialog((close) => <Resize {...{ subject, disk, close }} />),
  };

/** The menu item that moves a disk to another storage. */
export function moveItem(subject: Subject, disk: string): MenuItem {
  const { guest, state } = subject;
  const needsStop = isContainer(guest) || disk === "efidisk0" || disk === "tpmstate0";
  return {
    label: "Move to storage…",
    icon: "migrate",
    disabled:
      (state.pending.includes(disk) && "Apply or revert its pending change first.") ||
      (needsStop && isRunning(guest) && "Shut the guest down first."),
    run: () => openDialog((close) => <Move {...{ subject, disk, close }} />),
  };
}

/** The menu item that deletes an unused disk with its data. */
export const deleteItem = (subject: Subject, key: string): MenuItem => ({
  label: "Delete…",
  icon: "trash",
  danger: true,
  run: () =>
    confirm({
      title: `Delete ${fileOf(volumeOf(key, subject.state.next.get(key)))}?`,
      body: "This erases the disk and all data on it. It cannot be undone.",
      action: "Delete",
      danger: true,
      typed: key,
      errors: CHANGE_ERRORS,
      run: () =>
        save(subject, [key], ({ next }) => ({ [key]: "", ...permitted(subject, bootAfterDeleting(next, key)) }), {
          deleteVolumes: true,
        }),
    }),
});
