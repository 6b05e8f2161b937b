/** The rows for CPU, memory, firmware, machine and display. */
import { bytes, count } from "../../ui/index.js";
import { choices, type Input } from "./inputs.js";
import { type Config, propertiesOf } from "./model.js";
import { joined, others, type Setting, simple } from "./settings.js";
import { bound } from "./table.js";

/** Common CPU models; any other model of QEMU can be typed. */
export const CPU_TYPES = ["x86-64-v2-AES", "x86-64-v3", "x86-64-v4", "host", "max", "kvm64", "qemu64"];
/** The values of `bios`. */
export const FIRMWARES = choices({ seabios: "BIOS (SeaBIOS)", ovmf: "UEFI (OVMF)" });
/** The unversioned values of `machine`. */
export const MACHINES = choices({ pc: "i440fx", q35: "q35" });
/** The limits of a memory size. */
export const MEMORY = { type: "number", unit: "MiB", min: 16, max: 4 << 20 } as const;

const mib = (text: string) => (Number.isFinite(Number(text)) ? bytes(Number(text) * 2 ** 20) : text);
const memoryOf = (config: Config) => mib(propertiesOf("memory", config.get("memory")).get("current") ?? "512");

const cpuLimits = (most: number): Input[] => [
  {
    key: "cpulimit",
    label: "CPU limit",
    type: "number",
    unit: "CPUs",
    min: 0,
    max: most,
    step: "any",
    placeholder: "None",
    advanced: true,
  },
  {
    key: "cpuunits",
    label: "CPU weight",
    type: "number",
    min: 1,
    max: 10_000,
    placeholder: "100",
    advanced: true,
    beside: true,
  },
];

const showLimits = (config: Config) => [
  Number(config.get("cpulimit")) > 0 && `limit ${config.get("cpulimit")}`,
  config.has("cpuunits") && `weight ${config.get("cpuunits")}`,
];

const keysIn = (inputs: Input[]) => ({ inputs, keys: [...new Set(inputs.map((input) => input.key))] });

/** A VM's processors, memory, firmware, machine, display and controller. */
export const VM_SYSTEM: Setting[] = [
  {
    label: "Processors",
    icon: "cpu",
    ...keysIn([
      { ...bound(false, "cores"), label: "Cores", type: "number" },
      { ...bound(false, "sockets"), label: "Sockets", type: "number", beside: true },
      {
        key: "cpu",
        property: "cputype",
        label: "CPU type",
        suggestions: CPU_TYPES,
        placeholder: "Default (kvm64)",
        hint: "The type host is fastest, but migrates only between identical CPUs.",
      },
      { key: "vcpus", label: "Online vCPUs", type: "number", min: 1, max: 4096, placeholder: "All", advanced: true },
      ...cpuLimits(128),
      { key: "cpu", property: "flags", label: "CPU flags", placeholder: "+aes;-pcid", advanced: true },
      { key: "numa", label: "One NUMA node per socket", type: "flag", advanced: true },
    ]),
    show(config) {
      const cpu = propertiesOf("cpu", config.get("cpu"));
      const sockets = Number(config.get("sockets") ?? config.get("smp") ?? 1);
      const cores = count(Number(config.get("cores") ?? 1), "core");
      return joined(
        sockets > 1 ? `${sockets} sockets of ${cores}` : cores,
        config.has("vcpus") && `${config.get("vcpus")} online`,
        cpu.get("cputype"),
        ...others(cpu, "cputype"),
        config.get("numa") === "1" && "NUMA",
        ...showLimits(config),
      );
    },
  },
  {
    label: "Memory",
    icon: "memory",
    ...keysIn([
      { ...MEMORY, ...bound(false, "memory"), property: "current", label: "Memory", required: true },
      {
        key: "balloon",
        label: "Minimum memory",
        ...MEMORY,
        min: 0,
        placeholder: "No shrinking",
        hint: "The VM shrinks to this size while its node is short of memory. 0 removes the balloon device.",
        advanced: true,
      },
      {
        key: "shares",
        label: "Ballooning weight",
        type: "number",
        min: 0,
        max: 50_000,
        placeholder: "1000",
        advanced: true,
      },
    ]),
    show(config) {
      const least = config.get("balloon");
      const balloon = least === "0" ? "no balloon device" : least && `at least ${mib(least)}`;
      return joined(memoryOf(config), balloon, config.has("shares") && `weight ${config.get("shares")}`);
    },
  },
  {
    ...simple({ ...bound(false, "bios"), label: "Firmware", choices: FIRMWARES }),
    icon: "settings",
    note: "An installed system usually boots only with the firmware it was installed with. UEFI needs an EFI disk to keep its settings.",
  },
  {
    ...simple({ key: "machine", property: "type", label: "Machine", choices: MACHINES, fallback: "pc" }),
    icon: "node",
  },
  {
    ...displayRow({
      key: "vga",
      property: "type",
      label: "Display",
      fallback: "std",
      choices: choices({
        std: "Standard VGA",
        virtio: "VirtIO GPU",
        qxl: "QXL",
        vmware: "VMware compatible",
        cirrus: "Cirrus Logic",
        serial0: "Serial port 0",
        none: "None",
      }),
    }),
    icon: "monitor",
  },
  {
    ...simple({
      ...bound(false, "scsihw"),
      label: "SCSI controller",
      choices: choices({
        "virtio-scsi-single": "VirtIO SCSI, one per disk",
        "virtio-scsi-pci": "VirtIO SCSI",
        lsi: "LSI 53C895A",
        lsi53c810: "LSI 53C810",
        megasas: "MegaRAID SAS",
        pvscsi: "VMware PVSCSI",
      }),
    }),
    icon: "storage",
  },
];

function displayRow(type: Input): Setting {
  const row = simple(type);
  const show = (config: Config) => {
    const memory = propertiesOf("vga", config.get("vga")).get("memory");
    return joined(row.show(config), memory && mib(memory));
  };
  const memory: Input = {
    key: "vga",
    property: "memory",
    label: "Video memory",
    ...MEMORY,
    min: 4,
    max: 512,
    placeholder: "Default",
  };
  return { ...row, inputs: [type, memory], show };
}

/** A container's processors and memory. */
export const CONTAINER_SYSTEM: Setting[] = [
  {
    label: "Processors",
    icon: "cpu",
    ...keysIn([
      { key: "cores", label: "Cores", type: "number", min: 1, max: 8192, placeholder: "All of the node" },
      ...cpuLimits(8192),
    ]),
    show: (config) =>
      joined(
        config.has("cores") ? count(Number(config.get("cores")), "core") : "All cores of the node",
        ...showLimits(config),
      ),
  },
  {
    label: "Memory",
    icon: "memory",
    ...keysIn([
      { ...MEMORY, ...bound(true, "memory"), label: "Memory", required: true },
      { ...MEMORY, ...bound(true, "swap"), label: "Swap", beside: true },
    ]),
    show: (config) => joined(memoryOf(config), `${mib(config.get("swap") ?? "512")} swap`),
  },
];
