// The values of the interface form, and the settings that they change.

/** The names of the types of interface. */
export const TYPES: Record<string, string> = {
  eth: "NIC",
  bridge: "Bridge",
  bond: "Bond",
  vlan: "VLAN",
  alias: "Alias",
};
/** The bond modes that have a hash policy. */
export const HASHED = ["802.3ad", "balance-xor"];

type Settings = Record<string, string>;
/** Settings by their keys, `dhcp`, and for a change on all nodes the address of each as `of NODE`. */
export type Values = Record<string, string | boolean | string[]>;

const TEXTS = [
  ...["cidr", "gateway", "method6", "cidr6", "gateway6", "mtu", "comments"],
  ...["bridge_vids", "bond_mode", "bond-primary", "bond_xmit_hash_policy", "vlan-id", "vlan-raw-device"],
];
const FLAGS = ["autostart", "bridge_vlan_aware"];
const LISTS = ["bridge_ports", "slaves"];

/** The items of a list setting. */
export const words = (text = ""): string[] => text.split(" ").filter(Boolean);

/** The form's values for these settings. */
export const valuesOf = (settings: Settings): Values =>
  Object.fromEntries([
    ...TEXTS.map((key) => [key, settings[key] ?? ""]),
    ...FLAGS.map((key) => [key, settings[key] === "1"]),
    ...LISTS.map((key) => [key, words(settings[key])]),
    ["dhcp", settings.method === "dhcp"],
  ]);

/** The settings, without those whose fields are hidden. */
function settingsOf(values: Values): Settings {
  const text = (value: Values[string] = "") =>
    typeof value === "boolean" ? String(Number(value)) : [value].flat().join(" ").trim();
  const settings = Object.fromEntries([...TEXTS, ...FLAGS, ...LISTS].map((key) => [key, text(values[key])]));
  const hidden = {
    cidr: values.dhcp,
    gateway: values.dhcp,
    bridge_vids: !values.bridge_vlan_aware,
    "bond-primary": values.bond_mode !== "active-backup",
    bond_xmit_hash_policy: !HASHED.includes(text(values.bond_mode)),
  };
  for (const [key, isHidden] of Object.entries(hidden)) if (isHidden) settings[key] = "";
  return settings;
}

/** The settings that differ from the stored ones. With `node`, that node's own address replaces the address fields. */
export function changesOf(stored: Settings | undefined, values: Values, node?: string): Settings {
  const old = valuesOf(stored ?? {});
  const [before, after] = [settingsOf(old), settingsOf(values)];
  const isChanged = (key: string) => after[key] !== before[key] || (!stored && key === "autostart");
  const changes = Object.fromEntries(
    Object.entries(after).filter(([key]) => isChanged(key) && !(node && key.startsWith("cidr"))),
  );
  const address = node && String(values[`of ${node}`] ?? "").trim();
  if (values.dhcp) return old.dhcp ? changes : { ...changes, method: "dhcp", cidr: "" };
  if (address) changes[address.includes(":") ? "cidr6" : "cidr"] = address;
  return old.dhcp ? { ...changes, method: changes.cidr ? "static" : "manual" } : changes;
}
