/** The dialogs that add disks, CD drives and mount points. */
import { isContainer } from "../../state/resources.js";
import type { MenuItem } from "../../ui/index.js";
import { added } from "./devices.js";
import { BUS, BUSES, discInput, diskInputs, mountInputs, usualBus } from "./disks.js";
import { type Editor, openEditor } from "./editor.js";
import { choices, type Input } from "./inputs.js";
import { type Change, cloudInitDrive, freeKey, withChanges } from "./model.js";
import { diskStorages, formatOn } from "./sources.js";
import { mayChange, type Subject } from "./store.js";
import { DISK_SIZE } from "./volumes.js";

const SIZE: Input = { key: "size", label: "Size", ...DISK_SIZE, beside: true };

/** Opens an editor for a new volume, with a choice of storage before its other inputs. */
function allocate(subject: Subject, editor: Editor) {
  const storages = diskStorages(subject.guest.node, isContainer(subject.guest));
  const hint = storages.length
    ? undefined
    : `You cannot allocate such a volume on any storage of ${subject.guest.node}.`;
  openEditor(subject, {
    ...editor,
    inputs: [{ key: "storage", label: "Storage", choices: storages, required: true, hint }, ...editor.inputs],
    defaults: { ...editor.defaults, storage: storages[0]?.value ?? "" },
  });
}

function newDisk({ storage = "", size, source = "", scsi0 }: Change): string {
  const file = `${storage}:${source ? 0 : Number(size)}`;
  return withChanges("scsi0", scsi0, { file, format: formatOn(storage), "import-from": source });
}

/** Opens the dialog for a cloud-init drive. On SCSI, it works with every firmware and machine type. */
export const addCloudInitDrive = (subject: Subject) =>
  allocate(subject, {
    title: "Add cloud-init drive",
    inputs: [{ ...BUS, choices: BUSES.filter(({ value }) => value !== "virtio"), beside: true }],
    defaults: { bus: subject.state.next.get("scsihw")?.startsWith("virtio") ? "scsi" : "ide" },
    finish: ({ storage, bus = "" }, _, state) => added(subject, state, bus, `${storage}:cloudinit`),
  });

/** Whether the user can add a cloud-init drive. */
export const mayAddCloudInitDrive = ({ guest }: Subject) => mayChange(guest, "ide0", "any:cloudinit");

/** Opens the dialog for a container's mount point. */
export const addMountPoint = (subject: Subject) =>
  allocate(subject, {
    title: "Add mount point",
    inputs: [SIZE, ...mountInputs("mp0")],
    defaults: { size: "8", mp0: "backup=1" },
    finish: ({ storage, size, mp0 }, _, state) =>
      added(subject, state, "mp", withChanges("mp0", mp0, { volume: `${storage}:${Number(size)}` })),
  });

/** The drives that the user can add to a VM. */
export function addDriveItems(subject: Subject): MenuItem[] {
  const { guest, state } = subject;
  const mayAllocate = mayChange(guest, "scsi0");
  const once = (key: string | undefined) => key !== undefined && state.next.has(key) && "The VM already has one.";
  const disk = () =>
    allocate(subject, {
      title: "Add disk",
      inputs: [
        { ...SIZE, when: (values) => !values.source },
        BUS,
        { key: "source", label: "Content", type: "image", choices: choices({ "": "Empty" }) },
        ...diskInputs("scsi0", (values) => values.bus),
      ],
      defaults: { size: "32", bus: usualBus(state.next), scsi0: "" },
      finish: (change, _, latest) => added(subject, latest, change.bus ?? "", newDisk(change)),
    });
  const cd = () =>
    openEditor(subject, {
      title: "Add CD drive",
      inputs: [discInput("ide0"), { ...BUS, choices: BUSES.filter(({ value }) => value !== "virtio") }],
      // q35 has only two IDE ports.
      defaults: { ide0: "none,media=cdrom", bus: /^ide[02]$/.test(freeKey(state, "ide") ?? "") ? "ide" : "sata" },
      finish: (change, _, latest) => added(subject, latest, change.bus ?? "", change.ide0 ?? ""),
    });
  const efi = () =>
    allocate(subject, {
      title: "Add EFI disk",
      inputs: [
        {
          key: "efidisk0",
          property: "pre-enrolled-keys",
          label: "Secure Boot",
          type: "flag",
          hint: "Needs the machine type q35.",
        },
      ],
      note: "It stores the settings of the UEFI firmware.",
      defaults: { efidisk0: "efitype=4m" },
      finish: ({ storage = "", efidisk0 }, _, latest) =>
        added(
          subject,
          latest,
          "efidisk",
          withChanges("efidisk0", efidisk0, { file: `${storage}:1`, format: formatOn(storage) }),
        ),
    });
  const tpm = () =>
    allocate(subject, {
      title: "Add TPM",
      inputs: [],
      note: "The VM gets a TPM 2.0, whose state is kept on this storage.",
      finish: ({ storage }, _, latest) => added(subject, latest, "tpmstate", `${storage}:1,version=v2.0`),
    });
  return [
    mayAllocate && { label: "Disk…", icon: "disk", run: disk },
    mayChange(guest, "ide0", "none,media=cdrom") && { label: "CD drive…", icon: "disc", run: cd },
    mayAddCloudInitDrive(subject) && {
      label: "Cloud-init drive…",
      icon: "cloud",
      disabled: once(cloudInitDrive(state.next)),
      run: () => addCloudInitDrive(subject),
    },
    mayAllocate && { label: "EFI disk…", icon: "disk", disabled: once("efidisk0"), run: efi },
    mayAllocate && { label: "TPM…", icon: "key", disabled: once("tpmstate0"), run: tpm },
  ];
}
