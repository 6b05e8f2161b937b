/** The rows for disks, CD drives and mount points, and the dialogs that add them. */
import { isOn } from "../../api/properties.js";
import { isContainer } from "../../state/resources.js";
import { bytes, type MenuItem } from "../../ui/index.js";
import { added, removal } from "./devices.js";
import { type Editor, openEditor } from "./editor.js";
import { choices, type Input, type Values } from "./inputs.js";
import {
  type Change,
  type Config,
  cloudInitDrive,
  driveKind,
  fileOf,
  freeKey,
  isDrive,
  isMount,
  keysOf,
  propertiesOf,
  sizeBytes,
  stem,
  storageOf,
  volumeOf,
  withChanges,
} from "./model.js";
import { flags, joined, others, type Setting } from "./settings.js";
import { diskStorages, formatOn } from "./sources.js";
import { mayChange, type Subject, save } from "./store.js";
import { DISK_SIZE, deleteItem, moveItem, resizeItem } from "./volumes.js";

/** The buses of a VM's disks. */
export const BUSES = choices({ scsi: "SCSI", virtio: "VirtIO block", sata: "SATA", ide: "IDE" });

/** A drive or mount point in words. */
export function showVolume(key: string, value?: string): string {
  const [properties, volume] = [propertiesOf(key, value), volumeOf(key, value)];
  const storage = storageOf(volume);
  if (isDrive(key) && driveKind(key, value) !== "disk") {
    return volume === "none" ? "No disc" : storage ? `${fileOf(volume)} on ${storage}` : volume;
  }
  const size = sizeBytes(properties.get("size"));
  const isBackedUp = isOn(properties.get("backup"), stem(key) !== "mp");
  return joined(
    properties.get("mp"),
    storage ? `${size ? `${bytes(size)} on` : "On"} ${storage}` : volume,
    storage && fileOf(volume),
    ...flags(properties, {
      discard: "discard",
      ssd: "SSD",
      iothread: "I/O thread",
      ro: "read-only",
      "pre-enrolled-keys": "Secure Boot",
    }),
    !isBackedUp && "not backed up",
    properties.get("version"),
    ...others(properties, "file volume mp size media discard ssd iothread ro backup efitype pre-enrolled-keys version"),
  );
}

function diskInputs(key: string, bus: (values: Values) => unknown): Input[] {
  const limit = { key, type: "number", min: 0, placeholder: "None", advanced: true } as const;
  return [
    {
      key,
      property: "discard",
      label: "Discard",
      type: "flag",
      states: ["ignore", "on"],
      hint: "Space that the VM frees returns to the storage.",
    },
    { key, property: "backup", label: "Include in backups", type: "flag", fallback: "1" },
    {
      key,
      property: "cache",
      label: "Cache",
      advanced: true,
      choices: choices({
        "": "Default",
        none: "No cache",
        writeback: "Write back",
        writethrough: "Write through",
        directsync: "Direct sync",
        unsafe: "Write back, without flushes (unsafe)",
      }),
    },
    {
      key,
      property: "ssd",
      label: "SSD emulation",
      type: "flag",
      advanced: true,
      when: (values) => bus(values) !== "virtio",
    },
    {
      key,
      property: "iothread",
      label: "I/O thread",
      type: "flag",
      advanced: true,
      when: (values) => /scsi|virtio/.test(String(bus(values))),
    },
    {
      key,
      property: "ro",
      label: "Read-only",
      type: "flag",
      advanced: true,
      when: (values) => /scsi|virtio/.test(String(bus(values))),
    },
    { ...limit, property: "mbps_rd", label: "Read limit", unit: "MB/s", step: "any" },
    { ...limit, property: "mbps_wr", label: "Write limit", unit: "MB/s", step: "any", beside: true },
    { ...limit, property: "iops_rd", label: "Read operations limit", unit: "IOPS" },
    { ...limit, property: "iops_wr", label: "Write operations limit", unit: "IOPS", beside: true },
  ];
}

const discInput = (key: string): Input => ({
  key,
  property: "file",
  label: "ISO image",
  type: "iso",
  choices: choices({ none: "No disc" }),
});

const mountInputs = (key: string): Input[] => [
  {
    key,
    property: "mp",
    label: "Path in the container",
    placeholder: "/srv/data",
    required: true,
    check: (text) => !text.startsWith("/") && "Enter an absolute path, such as /srv/data.",
  },
  { key, property: "backup", label: "Include in backups", type: "flag" },
  { key, property: "ro", label: "Read-only", type: "flag", beside: true },
];

/** Whether `volumes` has a row for a key. */
export const isVolume = (key: string) => isDrive(key) || isMount(key) || /^(efidisk0|tpmstate0|unused\d+)$/.test(key);

function kindOf(subject: Subject, key: string): Pick<Setting, "label"> & Partial<Setting> {
  const value = subject.state.next.get(key) ?? subject.state.current.get(key);
  const detach = (what: string) =>
    removal(
      subject,
      key,
      what,
      "Its data stays as an unused disk. If the guest is running, unmount it first.",
      "Detach",
    );
  const [resize, move] = [resizeItem(subject, key), moveItem(subject, key)];
  if (stem(key) === "unused") {
    const attach = { label: "Attach…", icon: "plus", run: () => attachUnused(subject, key) } as const;
    return { label: "Unused disk", menu: [!isContainer(subject.guest) && attach, deleteItem(subject, key)] };
  }
  if (key === "rootfs") return { label: "Root disk", menu: [resize, move] };
  if (stem(key) === "mp")
    return { label: "Mount point", inputs: mountInputs(key), menu: [resize, move, detach("mount point")] };
  if (key === "efidisk0") return { label: "EFI disk", menu: [move, detach("EFI disk")] };
  if (key === "tpmstate0") return { label: "TPM state", icon: "key", menu: [move, detach("TPM state")] };
  const kind = driveKind(key, value);
  if (kind === "disk")
    return { label: "Disk", inputs: diskInputs(key, () => stem(key)), menu: [resize, move, detach("disk")] };
  if (kind === "cloudinit") {
    const body = "The VM no longer gets its cloud-init settings. They stay in its configuration.";
    return { label: "Cloud-init drive", icon: "cloud", menu: [removal(subject, key, "cloud-init drive", body)] };
  }
  // `size` described the former disc.
  const withDisc = (line: string | undefined, more = {}) => ({ [key]: withChanges(key, line, { size: "", ...more }) });
  const eject = {
    label: "Eject",
    icon: "disc",
    run: () => save(subject, [key], () => withDisc(value, { file: "none" })),
  } as const;
  return {
    label: "CD drive",
    icon: "disc",
    inputs: [discInput(key)],
    finish: (change) => (change[key] ? withDisc(change[key]) : change),
    menu: [
      volumeOf(key, value) !== "none" && eject,
      removal(subject, key, "CD drive", "Its ISO image stays on the storage."),
    ],
  };
}

/** One row for each volume and drive: the root disk first, unused disks last. */
export function volumes(subject: Subject): Setting[] {
  const rank = (key: string) => {
    if (isDrive(key))
      return driveKind(key, subject.state.next.get(key) ?? subject.state.current.get(key)) === "disk" ? 1 : 2;
    return key === "rootfs" ? 0 : stem(key) === "unused" ? 4 : 3;
  };
  return keysOf(subject.state, isVolume)
    .sort((a, b) => rank(a) - rank(b))
    .map((key) => ({
      icon: "disk",
      keys: [key],
      device: true,
      show: (config) => showVolume(key, config.get(key)),
      reserved: /^(\/|cdrom$)/.test(volumeOf(key, subject.state.next.get(key))),
      ...kindOf(subject, key),
    }));
}

/** The bus of the VM's disks, for which it evidently has a driver. */
function usualBus(config: Config): string {
  const disk = [...config].find(([key, value]) => isDrive(key) && driveKind(key, value) === "disk");
  return disk ? stem(disk[0]) : config.has("scsihw") ? "scsi" : "virtio";
}

const BUS: Input = { key: "bus", label: "Bus", choices: BUSES };
const SIZE: Input = { key: "size", label: "Size", ...DISK_SIZE, beside: true };

function attachUnused(subject: Subject, key: string) {
  const volume = volumeOf(key, subject.state.next.get(key));
  openEditor(subject, {
    title: `Attach ${fileOf(volume)}`,
    inputs: [BUS, ...diskInputs("scsi0", (values) => values.bus)],
    defaults: { bus: usualBus(subject.state.next), scsi0: `${volume},discard=on` },
    finish: (change, _, state) => added(subject, state, change.bus ?? "", change.scsi0 ?? ""),
  });
}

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
      defaults: { size: "32", bus: usualBus(state.next), scsi0: "discard=on" },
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
