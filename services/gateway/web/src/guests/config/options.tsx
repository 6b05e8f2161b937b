/** The Options tab of a VM or a container. */
import { isOn } from "../../api/properties.js";
import { type GuestProps, isContainer } from "../../state/resources.js";
import { Card } from "../../ui/index.js";
import { bootOrderRow } from "./boot-order.js";
import { checkName } from "./checks.js";
import { isVolume } from "./disks.js";
import { DNS, OS_TYPES, TAGS } from "./general.js";
import { choices, type Input } from "./inputs.js";
import { type Config, keysOf, propertiesOf } from "./model.js";
import { isNic } from "./nics.js";
import { isOtherDevice } from "./peripherals.js";
import { ConfigPage, flags, joined, others, reserved, type Setting, SettingList, simple } from "./settings.js";
import type { Subject } from "./store.js";
import { CONTAINER_SYSTEM, VM_SYSTEM } from "./system.js";
import { bound, type Row, rows } from "./table.js";

const flag = (key: string, label: string, hint: string, container = false) =>
  simple({ ...bound(container, key), label, type: "flag", hint });
const automatic = (key: string, label: string, usual: string) =>
  simple({ key, label, choices: choices({ "": `Automatic (${usual})`, 1: "Yes", 0: "No" }) });
const readOnly = (setting: Setting): Setting => ({ ...setting, inputs: undefined });

const seconds = { key: "startup", type: "number", unit: "s", min: 0 } as const;
const STARTUP: Setting = {
  label: "Start order",
  keys: ["startup"],
  inputs: [
    {
      key: "startup",
      property: "order",
      label: "Position",
      type: "number",
      min: 0,
      placeholder: "Last",
      hint: "Lower numbers start first and shut down last.",
    },
    { ...seconds, property: "up", label: "Wait after the start", placeholder: "0" },
    { ...seconds, property: "down", label: "Shutdown timeout", placeholder: "180", beside: true },
  ],
  show(config) {
    const startup = propertiesOf("startup", config.get("startup"));
    return joined(
      startup.has("order") ? `Position ${startup.get("order")}` : "Any",
      startup.has("up") && `wait ${startup.get("up")} s`,
      startup.has("down") && `shutdown timeout ${startup.get("down")} s`,
    );
  },
};

const ON_BOOT = flag("onboot", "Start at boot", "Starts the guest when its node has booted.");
const PROTECTION = flag("protection", "Protection", "Prevents deleting the guest and its disks.");

const AGENT: Setting = {
  label: "Guest agent",
  keys: ["agent"],
  inputs: [
    {
      key: "agent",
      property: "enabled",
      label: "Use the QEMU guest agent",
      type: "flag",
      hint: "With qemu-guest-agent installed, the VM reports its addresses and its backups are consistent.",
    },
    {
      key: "agent",
      property: "freeze-fs",
      label: "Freeze file systems for backups and snapshots",
      type: "flag",
      fallback: "1",
    },
  ],
  show(config) {
    const agent = propertiesOf("agent", config.get("agent"));
    const freezes = isOn(agent.get("freeze-fs"), true);
    return isOn(agent.get("enabled"))
      ? joined("Enabled", !freezes && "no freezing", ...others(agent, "enabled freeze-fs"))
      : "Disabled";
  },
};

const KEYBOARDS =
  "da de de-ch en-gb en-us es fi fr fr-be fr-ca fr-ch hu is it ja lt mk nl no pl pt pt-br sl sv tr".split(" ");

const vmGroups = (subject: Subject): Record<string, Setting[]> => ({
  General: [
    simple({ key: "name", label: "Name", check: checkName }),
    TAGS,
    simple({ ...bound(false, "ostype"), label: "Operating system", choices: OS_TYPES }),
    AGENT,
    PROTECTION,
  ],
  Boot: [
    bootOrderRow(subject),
    ON_BOOT,
    STARTUP,
    flag("freeze", "Start paused", "The VM waits to be resumed after each start."),
    flag("reboot", "Allow reboots", "If this is off, a reboot from inside stops the VM."),
  ],
  Virtualization: [
    flag(
      "kvm",
      "Hardware virtualization",
      "Uses KVM on nodes that have it. Without KVM the CPU is emulated, which is slow.",
    ),
    flag("acpi", "ACPI", "Needed to shut the VM down without a guest agent."),
    automatic("tablet", "Tablet pointer", "on for most displays"),
    automatic("localtime", "Clock in local time", "on for Windows"),
    simple({ key: "keyboard", label: "Keyboard layout", suggestions: KEYBOARDS, placeholder: "Default" }, "Default"),
    simple({ key: "smbios1", property: "uuid", label: "SMBIOS UUID" }),
  ],
  Migration: [
    simple({ key: "migrate_speed", label: "Speed limit", type: "number", unit: "MB/s", min: 0 }, "Default"),
    simple(
      { key: "migrate_downtime", label: "Downtime target", type: "number", unit: "s", min: 0, max: 2000, step: "any" },
      "Default",
    ),
  ],
});

function features(config: Config): Setting {
  const nesting: Input = {
    key: "features",
    property: "nesting",
    label: "Nesting",
    type: "flag",
    hint: "Needed by Docker and by recent versions of systemd.",
  };
  const of = (values: Config) => propertiesOf("features", values.get("features"));
  return {
    label: "Features",
    keys: ["features"],
    inputs: [nesting],
    reserved: !isOn(config.get("unprivileged")) || others(of(config), "nesting").length > 0,
    show: (values) => joined(...flags(of(values), { nesting: "Nesting" }), ...others(of(values), "nesting")) || "None",
  };
}

const containerGroups = ({ state }: Subject): Record<string, Setting[]> => ({
  General: [
    simple({ key: "hostname", label: "Host name", check: checkName }),
    TAGS,
    ...DNS,
    simple(
      {
        key: "timezone",
        label: "Time zone",
        suggestions: ["host", ...Intl.supportedValuesOf("timeZone")],
        hint: "host follows the node.",
      },
      "As the template",
    ),
    PROTECTION,
  ],
  Boot: [ON_BOOT, STARTUP],
  System: [
    readOnly(simple({ key: "ostype", label: "Distribution" })),
    readOnly(simple({ ...bound(true, "arch"), label: "Architecture" })),
    readOnly(flag("unprivileged", "Unprivileged", "", true)),
    features(state.next),
    simple({
      ...bound(true, "cmode"),
      label: "Console mode",
      choices: choices({ tty: "Login on a terminal", console: "/dev/console", shell: "Root shell without a login" }),
    }),
    simple({ ...bound(true, "tty"), label: "Terminals", type: "number" }),
    flag("console", "Provide /dev/console", "", true),
  ],
});

/** Keys that other tabs show, and the daemons' bookkeeping. */
const ELSEWHERE =
  /^(description|template|lock|meta|vmgenid|digest|parent|migration(id|restart)|ci(user|password|type|upgrade|custom)|sshkeys|ipconfig\d+|nameserver|searchdomain)$/;

/** The labels of the plain settings. A key that has none yet is shown with its note from the table. */
const LABELS: Record<string, string> = {
  "allow-ksm": "Merge identical memory pages",
  arch: "Architecture",
  bootdisk: "Boot disk of a legacy boot order",
  entrypoint: "Init command",
  hotplug: "Hot plugging",
  keephugepages: "Keep huge pages after a stop",
  shares: "Ballooning weight",
  smp: "Sockets (legacy)",
  spice_enhancements: "SPICE enhancements",
  tdf: "Correct clock drift",
  vmstatestorage: "Storage for saved memory",
};

function described(key: string, { input, note = "", fallback }: Row): Setting {
  const text: Input = { key, label: LABELS[key] ?? `${key}: ${note}`, hint: `${key}: ${note}`, fallback };
  if (input !== "flag") return simple(text);
  return simple(fallback ? { ...text, type: "flag" } : { ...text, choices: choices({ "": "Automatic", 1: "Yes", 0: "No" }) });
}

function Options({ subject }: { subject: Subject }) {
  const container = isContainer(subject.guest);
  const groups = container ? containerGroups(subject) : vmGroups(subject);
  const shown = [...Object.values(groups).flat(), ...(container ? CONTAINER_SYSTEM : VM_SYSTEM)].flatMap(
    ({ keys }) => keys,
  );
  const isShown = (key: string) =>
    shown.includes(key) || ELSEWHERE.test(key) || isVolume(key) || isNic(key) || isOtherDevice(key);
  // A plain setting without a row of its own is edited as the table describes it.
  const plain = [...rows(container)].filter(([key, row]) => row.input && !isShown(key));
  if (plain.length > 0) groups.Advanced = plain.map(([key, row]) => described(key, row));
  shown.push(...plain.map(([key]) => key));
  const rest = [
    ...keysOf(subject.state, (key) => !isShown(key)).map((key) => ({ ...reserved(key), reserved: false })),
    ...subject.state.lxc.map(({ key, value }, index) => ({ label: key, keys: [`${key} ${index}`], show: () => value })),
  ];
  return (
    <>
      {Object.entries(groups).map(([title, settings]) => (
        <Card key={title} title={title} flush>
          <SettingList subject={subject} settings={settings} />
        </Card>
      ))}
      {rest.length > 0 && (
        <Card title="Other settings" flush actions={<span class="muted">Root can change these on a node.</span>}>
          <SettingList subject={subject} settings={rest} />
        </Card>
      )}
    </>
  );
}

/** Name, boot behavior and the other settings that are not devices. */
export const GuestOptions = ({ guest }: GuestProps) => (
  <ConfigPage guest={guest}>{(subject) => <Options subject={subject} />}</ConfigPage>
);
