/** The rows for the NICs of VMs and containers. */
import { isContainer } from "../../state/resources.js";
import { checkGateway, checkGateway6, checkIpv4, checkIpv6, checkMac } from "./checks.js";
import { added, removal } from "./devices.js";
import { openEditor } from "./editor.js";
import { choices, type Input, type Values } from "./inputs.js";
import { keysOf, propertiesOf, withChanges } from "./model.js";
import { flags, joined, others, type Setting } from "./settings.js";
import { loadBridges, mayUseNat } from "./sources.js";
import type { Subject } from "./store.js";

/** The common NIC models. */
export const NIC_MODELS = choices({
  virtio: "VirtIO",
  e1000: "Intel E1000",
  e1000e: "Intel E1000E",
  rtl8139: "Realtek RTL8139",
  vmxnet3: "VMware vmxnet3",
});

/** The addresses of a container's NIC or of an `ipconfigN`. `modes` are the words that may stand for an address. */
export function addressInputs(key: string, modes: string[]): Input[] {
  const modes6 = [...modes, "auto"];
  const isStatic = (property: string) => (values: Values) => String(values[`${key}.${property}`]).includes("/");
  return [
    {
      key,
      property: "ip",
      label: "IPv4 address",
      placeholder: "None",
      suggestions: modes,
      hint: "dhcp, or an address such as 192.0.2.5/24",
      check: (text) => checkIpv4(text, modes),
    },
    { key, property: "gw", label: "IPv4 gateway", check: checkGateway, beside: true, when: isStatic("ip") },
    {
      key,
      property: "ip6",
      label: "IPv6 address",
      placeholder: "None",
      suggestions: modes6,
      hint: "auto (SLAAC), dhcp, or an address such as 2001:db8::5/64",
      check: (text) => checkIpv6(text, modes6),
    },
    { key, property: "gw6", label: "IPv6 gateway", check: checkGateway6, beside: true, when: isStatic("ip6") },
  ];
}

/** The addresses in words. */
export function showAddresses(properties: Map<string, string>): (string | undefined)[] {
  const words = new Map(Object.entries({ dhcp: "DHCP", auto: "SLAAC" }));
  return ["", "6"].map((version) => {
    const [address, gateway] = [properties.get(`ip${version}`), properties.get(`gw${version}`)];
    const text = address?.includes("/") ? address : address && `IPv${version || 4} ${words.get(address) ?? address}`;
    return gateway ? `${text} via ${gateway}` : text;
  });
}

function inputsOf(key: string, container: boolean): Input[] {
  const unbridged = mayUseNat() ? choices({ "": container ? "None" : "None (NAT through the node)" }) : [];
  const first: Input = container
    ? { key, property: "name", label: "Name in the container", required: true }
    : { key, property: "model", label: "Model", choices: NIC_MODELS };
  return [
    first,
    { key, property: "bridge", label: "Bridge", type: "bridge", choices: unbridged, required: !mayUseNat() },
    { key, property: "tag", label: "VLAN tag", type: "number", min: 1, max: 4094, placeholder: "None", beside: true },
    ...(container ? addressInputs(key, ["dhcp", "manual"]) : []),
    { key, property: "firewall", label: "Apply the guest's firewall", type: "flag" },
    { key, property: "link_down", label: "Disconnected", type: "flag", beside: true },
    {
      key,
      property: container ? "hwaddr" : "macaddr",
      label: "MAC address",
      placeholder: "Generate",
      check: checkMac,
      advanced: true,
    },
    {
      key,
      property: "rate",
      label: "Rate limit",
      type: "number",
      unit: "MiB/s",
      min: 0,
      step: "any",
      placeholder: "None",
      advanced: true,
    },
    {
      key,
      property: "mtu",
      label: "MTU",
      type: "number",
      min: 1,
      max: 65_535,
      placeholder: "As the bridge",
      advanced: true,
      beside: true,
    },
    { key, property: "trunks", label: "Tagged VLANs", placeholder: "10;20-30", advanced: true },
    ...(container
      ? []
      : [
          {
            key,
            property: "queues",
            label: "Queues",
            type: "number",
            min: 0,
            max: 64,
            advanced: true,
            beside: true,
          } as const,
        ]),
  ];
}

/** A NIC in words. */
export function showNic(key: string, value?: string): string {
  const nic = propertiesOf(key, value);
  const model = nic.get("model");
  return joined(
    NIC_MODELS.find((choice) => choice.value === model)?.label ?? model ?? nic.get("name"),
    nic.get("bridge") ?? (model ? "NAT" : "no bridge"),
    nic.has("tag") && `VLAN ${nic.get("tag")}`,
    ...showAddresses(nic),
    nic.get("macaddr") ?? nic.get("hwaddr"),
    ...flags(nic, { firewall: "firewall", link_down: "disconnected" }),
    nic.has("rate") && `${nic.get("rate")} MiB/s`,
    ...others(nic, "model name bridge tag ip gw ip6 gw6 macaddr hwaddr firewall link_down rate type"),
  );
}

/** Whether a key is a NIC. */
export const isNic = (key: string) => /^net\d+$/.test(key);

/** One row for each NIC. */
export const nics = (subject: Subject): Setting[] =>
  keysOf(subject.state, isNic).map((key) => ({
    label: "NIC",
    icon: "network",
    keys: [key],
    device: true,
    inputs: inputsOf(key, isContainer(subject.guest)),
    show: (config) => showNic(key, config.get(key)),
    menu: [removal(subject, key, "NIC", "The guest loses this connection and its MAC address.")],
  }));

/** Opens the dialog for a new NIC. */
export async function addNic(subject: Subject) {
  const container = isContainer(subject.guest);
  const [bridge = ""] = await loadBridges(subject.guest.node);
  const taken = keysOf(subject.state, isNic).map((key) => propertiesOf(key, subject.state.next.get(key)).get("name"));
  const name = Array.from({ length: 33 }, (_, index) => `eth${index}`).find((one) => !taken.includes(one)) ?? "";
  const net0 = withChanges("net0", "", container ? { name, bridge, ip: "dhcp" } : { model: "virtio", bridge });
  openEditor(subject, {
    title: "Add NIC",
    inputs: inputsOf("net0", container),
    defaults: { net0: `${net0},firewall=1` },
    finish: (change, _, state) => added(subject, state, "net", change.net0 ?? ""),
  });
}
