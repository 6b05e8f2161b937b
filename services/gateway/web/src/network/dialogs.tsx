// The dialogs that add, edit, convert and delete an interface.
import type { ComponentChildren } from "preact";

import { NetworkEdit_Action as Action, type HostInterface } from "../../gen/quorate/cluster/v1/network_pb.js";
import { can } from "../state/permissions.js";
import { nodes } from "../state/resources.js";
import {
  Advanced,
  CheckField,
  FieldRow,
  FormDialog,
  type FormState,
  openDialog,
  SelectField,
  TextArea,
  TextField,
  useForm,
} from "../ui/index.js";
import { type Edit, submitEdit, type Target } from "./changes.js";
import { AddressFields, TypeFields } from "./fields.js";
import { changesOf, TYPES, type Values, valuesOf } from "./settings.js";

interface Spec {
  title: string;
  action: string;
  initial: Values;
  edit: (values: Values, node: string) => Edit;
  fields: (form: FormState<Values>) => ComponentChildren;
}

function EditDialog({ target, spec, close }: { target: Target; spec: Spec; close: () => void }) {
  const form = useForm<Values>({
    initial: spec.initial,
    fields: { NETWORK_INTERFACE_EXISTS: "name" },
    submit: (values) => submitEdit(target, Boolean(values.everywhere), (node) => spec.edit(values, node), close),
  });
  const { everywhere } = form.values;
  const hint = everywhere
    ? "You review the changes of each node before they are tried."
    : `Otherwise the change is pending on ${target.node} until you apply it.`;
  return (
    <FormDialog title={spec.title} form={form} close={close} action={everywhere ? "Review" : spec.action}>
      {nodes.value.length > 1 && can("/", "Sys.Modify") && (
        <CheckField form={form} name="everywhere" label="On all nodes" hint={hint} />
      )}
      {spec.fields(form)}
    </FormDialog>
  );
}

const open = (target: Target, spec: Spec) =>
  openDialog((close) => <EditDialog target={target} spec={spec} close={close} />);

function freeName({ network }: Target, prefix: string): string {
  let number = 0;
  while (network.interfaces.some(({ name }) => name === `${prefix}${number}`)) number++;
  return `${prefix}${number}`;
}

/** Edits an interface, or adds one of this type. */
export function editInterface(target: Target, type: string, existing?: HostInterface): void {
  const stored = existing?.file ? existing.settings : undefined;
  const others = target.network.interfaces.filter((one) => one !== existing && one.pending !== "removed");
  const method6 = stored?.method6 ?? "";
  const isVlan = type === "vlan";
  const vlanName = (values: Values) => `${values["vlan-raw-device"] || "PARENT"}.${values["vlan-id"] || "ID"}`;
  open(target, {
    title: existing ? `Edit ${existing.name}` : `Add ${isVlan ? TYPES.vlan : type}`,
    action: existing ? "Save" : "Add",
    initial: {
      ...valuesOf(stored ?? { autostart: "1", bond_mode: type === "bond" ? "active-backup" : "" }),
      name: existing?.name ?? (isVlan ? "" : freeName(target, type === "bridge" ? "vmbr" : type)),
    },
    edit: (values, node) => ({
      action: existing ? Action.UPDATE : values.everywhere ? Action.ENSURE : Action.CREATE,
      name: String(values.name).trim() || (isVlan ? vlanName(values) : ""),
      type: existing ? "" : type,
      settings: changesOf(stored, values, values.everywhere ? node : undefined),
    }),
    fields: (form) => (
      <>
        {!existing && (
          <TextField
            form={form}
            name="name"
            label="Name"
            required={!isVlan}
            placeholder={isVlan ? vlanName(form.values) : ""}
          />
        )}
        <TypeFields form={form} type={type} others={others} />
        <CheckField form={form} name="dhcp" label="Get the IPv4 address by DHCP" />
        <AddressFields form={form} isNew={!existing} />
        {["auto", "dhcp"].includes(method6) && (
          <SelectField
            form={form}
            name="method6"
            label="IPv6 method"
            options={[method6, { value: "", label: "Static or none" }]}
          />
        )}
        <TextArea form={form} name="comments" label="Comment" rows={2} />
        <Advanced>
          <FieldRow>
            {!form.values.everywhere && <TextField form={form} name="cidr6" label="IPv6 address" placeholder="None" />}
            <TextField form={form} name="gateway6" label="IPv6 gateway" placeholder="None" />
          </FieldRow>
          <TextField form={form} name="mtu" label="MTU" type="number" unit="bytes" placeholder="Default" />
          <CheckField form={form} name="autostart" label="Start automatically" />
          {Boolean(existing?.otherOptions.length) && (
            <p class="muted">These options are kept: {existing?.otherOptions.join("; ")}</p>
          )}
        </Advanced>
      </>
    ),
  });
}

/** Puts a bridge on a NIC or bond; without `port`, on the interface of each node's default route. */
export const convertToBridge = (target: Target, port?: string) =>
  open(target, {
    title: `Create a bridge on ${port ?? "the main NIC"}`,
    action: "Create",
    initial: { name: freeName(target, "vmbr") },
    edit: ({ name }) => ({
      action: Action.CONVERT,
      name: String(name).trim(),
      settings: port ? { bridge_ports: port } : undefined,
    }),
    fields: (form) => (
      <TextField
        form={form}
        name="name"
        label="Name"
        required
        hint={`The bridge takes over the addresses, gateway and MAC address of ${port ?? "the NIC that has the default route"}.`}
      />
    ),
  });

/** Removes an interface from the configuration. */
export const deleteInterface = (target: Target, name: string) =>
  open(target, {
    title: `Delete ${name}`,
    action: "Delete",
    initial: {},
    edit: () => ({ action: Action.DELETE, name }),
    fields: () => <p>This removes {name} and its addresses from the configuration.</p>,
  });
