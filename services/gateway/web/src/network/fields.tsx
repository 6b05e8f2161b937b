// The fields of the interface form.
import type { HostInterface } from "../../gen/quorate/cluster/v1/network_pb.js";
import { nodes } from "../state/resources.js";
import { CheckField, ChecksField, FieldRow, type FormState, SelectField, TextField } from "../ui/index.js";
import { HASHED, type Values, words } from "./settings.js";

const MODES = ["active-backup", "802.3ad", "balance-xor", "balance-rr", "balance-tlb", "balance-alb", "broadcast"];
const POLICIES = [{ value: "", label: "Default" }, "layer2", "layer2+3", "layer3+4"];

/** The ports of a bridge or the members of a bond. */
export const portsOf = ({ settings }: HostInterface): string[] => words(settings.bridge_ports ?? settings.slaves);

/** What only a bridge, a bond or a VLAN has. `others` are the node's other interfaces. */
export function TypeFields({ form, type, others }: { form: FormState<Values>; type: string; others: HostInterface[] }) {
  const { values } = form;
  const named = (...types: string[]) => others.filter((one) => types.includes(one.type)).map(({ name }) => name);
  const taken = others.flatMap(portsOf);
  const ports = (key: string, ...types: string[]) => [
    ...new Set([...named(...types).filter((name) => !taken.includes(name)), ...(values[key] as string[])]),
  ];
  switch (type) {
    case "bridge":
      return (
        <>
          <ChecksField
            form={form}
            name="bridge_ports"
            label="Ports"
            options={ports("bridge_ports", "eth", "bond", "vlan")}
            hint="Without a port, the bridge connects only the guests of one node."
          />
          <CheckField form={form} name="bridge_vlan_aware" label="VLAN-aware" />
          {values.bridge_vlan_aware && (
            <TextField form={form} name="bridge_vids" label="VLAN IDs" placeholder="2-4094" />
          )}
        </>
      );
    case "bond":
      return (
        <>
          <ChecksField form={form} name="slaves" label="Members" options={ports("slaves", "eth")} />
          <FieldRow>
            <SelectField form={form} name="bond_mode" label="Mode" options={MODES} />
            {values.bond_mode === "active-backup" && (
              <SelectField
                form={form}
                name="bond-primary"
                label="Preferred member"
                options={[{ value: "", label: "None" }, ...(values.slaves as string[])]}
              />
            )}
            {HASHED.includes(String(values.bond_mode)) && (
              <SelectField form={form} name="bond_xmit_hash_policy" label="Hash policy" options={POLICIES} />
            )}
          </FieldRow>
        </>
      );
    case "vlan":
      return (
        <FieldRow>
          <SelectField
            form={form}
            name="vlan-raw-device"
            label="Parent"
            options={named("eth", "bond", "bridge")}
            required
          />
          <TextField form={form} name="vlan-id" label="VLAN ID" type="number" min={1} max={4094} required />
        </FieldRow>
      );
    default:
      return null;
  }
}

/** The static address and gateway; for a change on all nodes, an address for each. */
export function AddressFields({ form, isNew }: { form: FormState<Values>; isNew: boolean }) {
  const gateway = <TextField form={form} name="gateway" label="IPv4 gateway" placeholder="None" />;
  if (form.values.dhcp) return null;
  if (!form.values.everywhere) {
    return (
      <FieldRow>
        <TextField form={form} name="cidr" label="IPv4 address" placeholder="None" hint="Such as 10.1.1.11/24." />
        {gateway}
      </FieldRow>
    );
  }
  return (
    <>
      {nodes.value.map(({ name }, index) => (
        <TextField
          key={name}
          form={form}
          name={`of ${name}`}
          label={`Address of ${name}`}
          placeholder={isNew ? "None" : "Unchanged"}
          hint={index === 0 ? "Such as 10.1.1.11/24 or fd00::11/64." : undefined}
        />
      ))}
      {gateway}
    </>
  );
}
