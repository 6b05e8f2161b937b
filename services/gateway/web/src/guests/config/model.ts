/** A guest's configuration as plain data, and the classification of its keys. */
import { type Properties, parseProperties, printProperties } from "../../api/properties.js";
import { type Row, rowOf } from "./table.js";

/** Values by configuration key. */
export type Config = ReadonlyMap<string, string>;

/** New values by key; "" removes the key. */
export type Change = Record<string, string>;

/** A configuration as it was read at one moment. */
export interface ConfigState {
  /** The values in effect. */
  current: Config;
  /** The values of the next start. */
  next: Config;
  /** The keys whose change is pending. */
  pending: string[];
  /** A container's `lxc.*` lines. */
  lxc: { key: string; value: string }[];
  digest: string;
}

/** A key without its number: `net` for `net0`. */
export const stem = (key: string) => key.replace(/\d+$/, "");

const rowOfAnyKind = (key: string): Row | undefined => rowOf(false, key) ?? rowOf(true, key);

/** Whether a key is a disk or a CD drive of a VM. */
export const isDrive = (key: string) => /^(ide|sata|scsi|virtio)\d+$/.test(key);

/** Whether a key is a container's root disk or one of its mount points. */
export const isMount = (key: string) => /^(rootfs|mp\d+)$/.test(key);

/** The property whose name may be left out. An unused volume is read like a drive. */
const unnamed = (key: string): string | undefined => (stem(key) === "unused" ? "file" : rowOfAnyKind(key)?.unnamed);

const NIC_MODEL = /^(virtio|e1000.*|rtl8139|vmxnet3|ne2k_(pci|isa)|i8255.*|pcnet)$/;

/** The properties of a key's value. A NIC's `virtio=MAC` becomes `model` and `macaddr`, and a drive's `volume` `file`. */
export function propertiesOf(key: string, value = ""): Properties {
  const found: Properties = new Map();
  for (const [name, text] of parseProperties(value, unnamed(key))) {
    if (stem(key) === "net" && NIC_MODEL.test(name)) found.set("model", name).set("macaddr", text);
    else found.set(name === "volume" && !isMount(key) ? "file" : name, text);
  }
  return found;
}

/** The value with some properties replaced; "" removes one, and all others stay. */
export function withChanges(key: string, value: string | undefined, changes: Record<string, string>): string {
  const properties = propertiesOf(key, value);
  for (const [name, text] of Object.entries(changes)) properties.set(name, text);
  return printProperties(properties, /^(startup|smbios1)$/.test(key) ? undefined : unnamed(key));
}

/** The line of a CD drive after its disc is ejected. `size` described that disc. */
export const withoutDisc = (key: string, value?: string) => withChanges(key, value, { file: "none", size: "" });

/** The volume, host path or `none` in the line of a drive or mount point. */
export const volumeOf = (key: string, value?: string) =>
  propertiesOf(key, value).get(isMount(key) ? "volume" : "file") ?? "";

/** The storage in a volume ID; "" for a host path or an empty drive. */
export const storageOf = (volume: string) => /^([^/:]+):/.exec(volume)?.[1] ?? "";

/** The file name in a volume ID. */
export const fileOf = (volume: string) => volume.split(/[:/]/).at(-1) ?? "";

/** What a VM's drive holds. */
export function driveKind(key: string, value?: string): "disk" | "cdrom" | "cloudinit" {
  const volume = volumeOf(key, value);
  if (!volume.includes(":iso/") && /(:|vm-\d+-)cloudinit(\.\w+)?$/.test(volume)) return "cloudinit";
  return propertiesOf(key, value).get("media") === "cdrom" ? "cdrom" : "disk";
}

/** The key of the VM's cloud-init drive, if it has one. */
export const cloudInitDrive = (config: Config) =>
  [...config].find(([key, value]) => isDrive(key) && driveKind(key, value) === "cloudinit")?.[0];

/** The keys in effect or pending that match, in natural order. */
export const keysOf = (state: ConfigState, matches: (key: string) => boolean) =>
  [...new Set([...state.current.keys(), ...state.next.keys()])]
    .filter(matches)
    .sort((a, b) => a.localeCompare(b, "en", { numeric: true }));

/** The lowest key with this stem that is neither in effect nor pending. */
export function freeKey(state: ConfigState, prefix: string): string | undefined {
  const all = Array.from({ length: rowOfAnyKind(`${prefix}0`)?.slots ?? 1 }, (_, index) => `${prefix}${index}`);
  return all.find((key) => !state.current.has(key) && !state.next.has(key));
}

/** A size such as `32G` in bytes; 0 if it is missing or invalid. */
export function sizeBytes(text = ""): number {
  const [, digits, unit] = /^(\d+(?:\.\d+)?)([KMGT]?)$/i.exec(text) ?? [];
  return digits ? Number(digits) * 1024 ** (unit ? "KMGT".indexOf(unit.toUpperCase()) + 1 : 0) : 0;
}

/** The devices from which a VM can boot, in the firmware's default order. */
export function bootCandidates(config: Config): string[] {
  const rank = (key: string) =>
    isDrive(key) ? (driveKind(key, config.get(key)) === "disk" ? 0 : 1) : stem(key) === "net" ? 2 : 3;
  return [...config.keys()]
    .filter((key) => (isDrive(key) ? driveKind(key, config.get(key)) !== "cloudinit" : /^net\d+$/.test(key)))
    .sort((a, b) => rank(a) - rank(b) || a.localeCompare(b, "en", { numeric: true }));
}

/** The devices in `boot: order=`; undefined if the VM has no such list. */
export const listedBootOrder = (config: Config) =>
  propertiesOf("boot", config.get("boot"))
    .get("order")
    ?.split(";")
    .map((key) => key.trim())
    .filter(Boolean);

/** The devices from which a VM boots, in order. Without a list, the letters c, d and n select disk, CD and network. */
export function bootOrder(config: Config): string[] {
  const listed = listedBootOrder(config);
  if (listed) return listed;
  const all = bootCandidates(config);
  const drives = (kind: string) => all.filter((key) => isDrive(key) && driveKind(key, config.get(key)) === kind);
  const chosen = config.get("bootdisk");
  const disk = chosen && config.has(chosen) ? chosen : drives("disk")[0];
  const devices: Record<string, string[]> = {
    c: disk ? [disk] : [],
    d: drives("cdrom"),
    n: all.filter((key) => !isDrive(key)),
  };
  const letters = propertiesOf("boot", config.get("boot")).get("legacy") ?? "";
  return [...new Set(/^[acdn]+$/.test(letters) ? letters : "cdn")].flatMap((letter) => devices[letter] ?? []);
}

/** The value of `sshkeys` for the text of an `authorized_keys` file. */
export const encodeKeys = (text: string) =>
  [...new TextEncoder().encode(text.trim())]
    .map((byte) => {
      const letter = String.fromCharCode(byte);
      return /[\w.~-]/.test(letter) ? letter : `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
    })
    .join("");

/** The text in a value of `sshkeys`. Like the daemon, it tolerates a stray `%`. */
export const decodeKeys = (value: string) =>
  value.replace(/(%[0-9a-f]{2})+/gi, (run) =>
    new TextDecoder().decode(Uint8Array.from(run.slice(1).split("%"), (hex) => Number.parseInt(hex, 16))),
  );

/** The privileges of which one allows changing a key that has this value; see "Settings" in docs/reference/security.md. */
export function privilegesFor(container: boolean, key: string, value?: string): string[] {
  if (isDrive(key) && driveKind(key, value) !== "disk") return ["VM.Config.CDROM"];
  return rowOf(container, key)?.privileges ?? ["VM.Config.Options"];
}
