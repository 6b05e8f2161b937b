/** The rows for serial ports, sound, the watchdog and devices of the host. */
import type { MenuItem } from "../../ui/index.js";
import { added, removal } from "./devices.js";
import { openEditor } from "./editor.js";
import { choices, type Input } from "./inputs.js";
import { type Config, freeKey, keysOf, stem } from "./model.js";
import { joined, reserved, type Setting, simple } from "./settings.js";
import { mayChange, type Subject, save } from "./store.js";

const AUDIO: Input[] = [
  {
    key: "audio0",
    property: "device",
    label: "Sound card",
    hint: "Its output is discarded.",
    choices: choices({ "ich9-intel-hda": "Intel HD Audio (ICH9)", "intel-hda": "Intel HD Audio", AC97: "AC'97" }),
  },
];
const WATCHDOG: Input[] = [
  {
    key: "watchdog",
    property: "action",
    label: "When it expires",
    fallback: "reset",
    choices: choices({
      reset: "Reset the VM",
      shutdown: "Shut the VM down",
      poweroff: "Stop the VM",
      pause: "Pause the VM",
      none: "Do nothing",
    }),
  },
  {
    key: "watchdog",
    property: "model",
    label: "Model",
    fallback: "i6300esb",
    choices: choices({ i6300esb: "Intel 6300ESB", ib700: "iBASE 700" }),
  },
];

const HOST_DEVICES = new Map(
  Object.entries({
    hostpci: "PCI device",
    usb: "USB device",
    rng: "Random source",
    parallel: "Parallel port",
    virtiofs: "Shared directory",
    dev: "Host device",
  }),
);

/** Whether `otherDevices` has a row for a key. */
export const isOtherDevice = (key: string) => /^(serial\d|audio0|watchdog)$/.test(key) || HOST_DEVICES.has(stem(key));

/** Serial ports, sound, the watchdog, and the devices of the host. */
export function otherDevices(subject: Subject): Setting[] {
  return keysOf(subject.state, isOtherDevice).map((key) => {
    const row = (label: string, more: Pick<Setting, "show" | "icon" | "inputs">): Setting => {
      const menu = [removal(subject, key, label.toLowerCase(), "The VM loses this device.")];
      return { label, keys: [key], device: true, menu, ...more };
    };
    const described = (inputs: Input[]) => ({
      inputs,
      show: (config: Config) => joined(...inputs.map((input) => simple(input).show(config))),
    });
    if (key === "audio0") return row("Audio", { icon: "settings", ...described(AUDIO) });
    if (key === "watchdog") return row("Watchdog", { icon: "heart", ...described(WATCHDOG) });
    if (stem(key) === "serial" && (subject.state.next.get(key) ?? "socket") === "socket") {
      return row("Serial port", {
        icon: "console",
        show: () => (key === "serial0" ? "For the serial console" : "Socket"),
      });
    }
    return reserved(key, HOST_DEVICES.get(stem(key)) ?? "Serial port", "wrench");
  });
}

/** The small devices that the user can add to a VM. */
export function addDeviceItems(subject: Subject): MenuItem[] {
  const { guest, state } = subject;
  if (!mayChange(guest, "serial0")) return [];
  const single = (label: string, key: string, value: string, inputs: Input[]): MenuItem => ({
    label: `${label}…`,
    disabled: state.next.has(key) && "The VM already has one.",
    run: () => openEditor(subject, { title: `Add ${label.toLowerCase()}`, inputs, defaults: { [key]: value } }),
  });
  return [
    {
      label: "Serial port",
      disabled: !freeKey(state, "serial") && "A VM has at most four.",
      run: () =>
        save(subject, [freeKey(subject.state, "serial") ?? ""], (latest) => added(subject, latest, "serial", "socket")),
    },
    single("Audio device", "audio0", "device=ich9-intel-hda,driver=none", AUDIO),
    single("Watchdog", "watchdog", "i6300esb,action=reset", WATCHDOG),
  ];
}
