/** The rows for disks, CD drives and mount points. */
import { isOn } from "../../api/properties.js";
import { isContainer } from "../../state/resources.js";
import { bytes } from "../../ui/index.js";
import { vacantBootSlot } from "./boot-slot.js";
import { added, removal } from "./devices.js";
import { openEditor } from "./editor.js";
import { choices, type Input, type Values } from "./inputs.js";
import {
  type Config,
  driveKind,
  fileOf,
  isDrive,
  isMount,
  keysOf,
  propertiesOf,
  sizeBytes,
  stem,
  storageOf,
  volumeOf,
  withChanges,
  withoutDisc,
} from "./model.js";
import { flags, joined, others, type Setting } from "./settings.js";
import { type Subject, save } from "./store.js";
import { deleteItem, moveItem, resizeItem } from "./volumes.js";

/** The buses of a VM's disks. */
export const BUSES = choices({ scsi: "SCSI", virtio: "VirtIO block", sata: "SATA", ide: "IDE" });

/** A drive or mount point in words. `stored` is the size in bytes that its storage reports, for a line without one. */
export function showVolume(key: string, value?: string, stored = 0): string {
  const [properties, volume] = [propertiesOf(key, value), volumeOf(key, value)];
  const storage = storageOf(volume);
  if (isDrive(key) && driveKind(key, value) !== "disk") {
    return volume === "none" ? "No disc" : storage ? `${fileOf(volume)} on ${storage}` : volume;
  }
  const size = sizeBytes(properties.get("size")) || stored;
  const isBackedUp = isOn(properties.get("backup"), !(stem(key) === "mp" && volume.startsWith("/")));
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

/** The options of a disk on the bus that `bus` returns. */
export function diskInputs(key: string, bus: (values: Values) => unknown): Input[] {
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

/** The disc in a CD drive. */
export const discInput = (key: string): Input => ({
  key,
  property: "file",
  label: "ISO image",
  type: "iso",
  choices: choices({ none: "No disc" }),
});

/** The options of a mount point. */
export const mountInputs = (key: string): Input[] => [
  {
    key,
    property: "mp",
    label: "Path in the container",
    placeholder: "/srv/data",
    required: true,
    check: (text) => !text.startsWith("/") && "Enter an absolute path, such as /srv/data.",
  },
  { key, property: "backup", label: "Include in backups", type: "flag", fallback: "1" },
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
      isContainer(subject.guest)
        ? "Its data stays as an unused disk, which you can attach again."
        : "Its data stays as an unused disk. If the VM is running, unmount it first.",
      "Detach",
    );
  const [resize, move] = [resizeItem(subject, key), moveItem(subject, key)];
  if (stem(key) === "unused") {
    const attach = { label: "Attach…", icon: "plus", run: () => attachUnused(subject, key) } as const;
    return { label: "Unused disk", menu: [attach, deleteItem(subject, key)] };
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
  const eject = {
    label: "Eject",
    icon: "disc",
    run: () => save(subject, [key], () => ({ [key]: withoutDisc(key, value) })),
  } as const;
  return {
    label: "CD drive",
    icon: "disc",
    inputs: [discInput(key)],
    // `size` described the former disc.
    finish: (change) => (change[key] ? { [key]: withChanges(key, change[key], { size: "" }) } : change),
    menu: [
      volumeOf(key, value) !== "none" && eject,
      removal(subject, key, "CD drive", "Its ISO image stays on the storage."),
    ],
  };
}

/** One row for each volume and drive: the root disk first, unused disks last. `sizes` has those of unused volumes. */
export function volumes(subject: Subject, sizes?: Map<string, number>): Setting[] {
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
      show: (config) => showVolume(key, config.get(key), sizes?.get(volumeOf(key, config.get(key)))),
      reserved: /^(\/|cdrom$)/.test(volumeOf(key, subject.state.next.get(key))),
      ...kindOf(subject, key),
    }));
}

/** The bus of the VM's disks, for which it evidently has a driver. */
export function usualBus(config: Config): string {
  const disk = [...config].find(([key, value]) => isDrive(key) && driveKind(key, value) === "disk");
  return disk ? stem(disk[0]) : config.has("scsihw") ? "scsi" : "virtio";
}

/** The bus of a new drive. */
export const BUS: Input = { key: "bus", label: "Bus", choices: BUSES };

function attachUnused(subject: Subject, key: string) {
  const volume = volumeOf(key, subject.state.next.get(key));
  const slot = vacantBootSlot(subject.state.next);
  const hint = slot && `On the bus of ${slot}, it takes the place of the detached boot disk.`;
  const container = isContainer(subject.guest);
  openEditor(subject, {
    title: `Attach ${fileOf(volume)}`,
    inputs: container ? mountInputs("mp0") : [{ ...BUS, hint }, ...diskInputs("scsi0", (values) => values.bus)],
    defaults: container
      ? { mp0: `${volume},backup=1` }
      : { bus: slot ? stem(slot) : usualBus(subject.state.next), scsi0: volume },
    finish(change, _, state) {
      // The name of a deleted volume is given to the next one.
      if (state.next.get(key) !== subject.state.next.get(key))
        throw new Error("This disk has been attached or deleted in the meantime.");
      if (container) return added(subject, state, "mp", change.mp0 ?? "");
      return added(subject, state, change.bus ?? "", change.scsi0 ?? "", vacantBootSlot(state.next));
    },
  });
}
