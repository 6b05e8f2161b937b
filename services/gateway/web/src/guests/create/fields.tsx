/** The fields that the forms for a VM and for a container share. Each makes its own default choice. */
import { useLayoutEffect, useState } from "preact/hooks";

import { errorText } from "../../api/errors.js";
import { AddStorageButton, hasSharedDisks } from "../../shell/create.js";
import { findNode, findStorage, guests, inMaintenance, isRunning, onlineNodes } from "../../state/resources.js";
import {
  bytes,
  CheckField,
  FieldRow,
  type FormState,
  Notice,
  SelectField,
  TextArea,
  TextField,
  useQuery,
} from "../../ui/index.js";
import { joinablePools } from "../actions/choices.js";
import type { Choice } from "../config/inputs.js";
import { storageOf } from "../config/model.js";
import { diskStorages, type Image, imageChoice, mayUseNat, useBridges } from "../config/sources.js";
import { MEMORY } from "../config/system.js";
import { DISK_SIZE, GIB } from "../config/volumes.js";
import { hintOf, type Offer } from "./catalog.js";
import { type Common, NAT, NO_NIC } from "./plan.js";
import { mayOnNew, mayUseHa, nextVmid } from "./submit.js";

interface Props<V> {
  form: FormState<V>;
}

interface AutoProps<V> extends Props<V> {
  name: keyof V & string;
  label: string;
  /** Undefined while they load. */
  options: Choice[] | undefined;
  /** The default, if it is among the options; otherwise the first one is. */
  preferred?: string;
  required?: boolean;
  hint?: string;
}

const UNAVAILABLE = "This choice is unavailable. Select another.";

/**
 * A select that falls back to its default whenever its value is not one of its options. A value that the user has
 * changed it to stays: while it is unavailable, the form cannot be submitted.
 */
export function AutoSelect<V>({ options, preferred, required = true, ...props }: AutoProps<V>) {
  const { form, name } = props;
  const valid = options?.filter((option) => !option.disabled).map((option) => option.value);
  const value = String(form.values[name]);
  const [chosen, setChosen] = useState<string>();
  const isUnavailable = valid !== undefined && !valid.includes(value);
  const fallback = valid?.find((one) => one === preferred) ?? valid?.[0] ?? "";
  const wanted = isUnavailable && value !== chosen ? fallback : value;
  useLayoutEffect(() => {
    // Setting the value also clears its error.
    const hasStaleError = !isUnavailable && form.errors[name] === UNAVAILABLE;
    if ((wanted !== value || hasStaleError) && !form.busy) form.set(name, wanted as V[typeof name]);
  });
  return (
    <SelectField
      {...props}
      options={options ?? []}
      required={required}
      placeholder={options ? undefined : "Loading…"}
      problem={isUnavailable && value === chosen ? UNAVAILABLE : undefined}
      onChoose={setChosen}
    />
  );
}

/** The name and the VMID. */
export function Identity<V extends Common>({ form, label }: Props<V> & { label: string }) {
  const next = useQuery(nextVmid, [guests.value.length]);
  return (
    <FieldRow>
      <TextField form={form} name="name" label={label} placeholder="web1" required autoFocus />
      <TextField
        form={form}
        name="vmid"
        label="VMID"
        type="number"
        min={100}
        max={999_999_999}
        placeholder={next.data ? `${next.data} (next free)` : "Next free"}
      />
    </FieldRow>
  );
}

/** The online nodes, least loaded first: by their share of used memory or, if that is hidden, by running guests. */
function nodesByLoad(): { name: string; label: string }[] {
  const running = new Map<string, number>();
  for (const guest of guests.value.filter(isRunning)) running.set(guest.node, (running.get(guest.node) ?? 0) + 1);
  return onlineNodes.value
    .map((name) => {
      const node = findNode(name);
      const { memoryBytes = 0n, memoryUsedBytes = 0n } = node?.usage ?? {};
      const isDrained = node !== undefined && inMaintenance(node);
      const load =
        2 * Number(isDrained) +
        (memoryBytes ? Math.round((20 * Number(memoryUsedBytes)) / Number(memoryBytes)) / 20 : 1);
      const remark = isDrained
        ? "in maintenance"
        : memoryBytes > 0n && `${bytes(memoryBytes - memoryUsedBytes)} memory free`;
      return { name, load, label: remark ? `${name} (${remark})` : name };
    })
    .sort((a, b) => a.load - b.load || (running.get(a.name) ?? 0) - (running.get(b.name) ?? 0));
}

/** The node and the pool. `only` lists the nodes that can host the guest, and `why` says what the others lack. */
export function Placement<V extends Common>({ form, only, why }: Props<V> & { only?: string[]; why: string }) {
  const nodes = nodesByLoad().map(({ name, label }) =>
    only && !only.includes(name) ? { value: name, label: `${name} (${why})`, disabled: true } : { value: name, label },
  );
  const names = joinablePools();
  const needsPool = !mayOnNew({ ...form.values, pool: "" }, "VM.Allocate");
  const choices = [
    ...(needsPool ? [] : [{ value: "", label: "None" }]),
    ...names.map((value) => ({ value, label: value })),
  ];
  return (
    <FieldRow>
      <AutoSelect form={form} name="node" label="Node" options={nodes} />
      {(form.values.pool !== "" || names.length > 0) && (
        <AutoSelect form={form} name="pool" label="Pool" options={choices} required={needsPool} />
      )}
    </FieldRow>
  );
}

/** The image that the guest starts from: a stored one, or one of the catalog. One that is on only some nodes names them. */
export function ImageSelect<V extends Common>({
  form,
  label,
  images,
  offers,
  hint,
}: Props<V> & { label: string; images?: Image[]; offers?: Offer[]; hint?: string }) {
  const stored = images?.map((image) => {
    const isEverywhere = onlineNodes.value.every((node) => image.nodes.includes(node));
    const where = image.nodes.length > 3 ? `${image.nodes.length} nodes` : image.nodes.join(", ");
    return imageChoice(image, storageOf(image.volume) + (isEverywhere ? "" : ` on ${where}`));
  });
  const preferred = images?.find((image) => image.nodes.includes(form.values.node))?.volume;
  const options = stored && offers && [...stored, ...offers.map(({ value, label }) => ({ value, label }))];
  const offer = offers?.find(({ value }) => value === form.values.image);
  const note = hint ?? (offer && hintOf(offer, form.values.node));
  return <AutoSelect {...{ form, label, options, preferred }} name="image" hint={note} />;
}

/** CPU, memory, disk and network. */
export function Resources<V extends Common>({
  form,
  container = false,
  sizeHint,
}: Props<V> & { container?: boolean; sizeHint?: string }) {
  const { node, size } = form.values;
  const storages = node ? diskStorages(node, container, Number(size) * GIB) : undefined;
  const bridges = useBridges(node);
  const networks =
    bridges.loading || !node
      ? undefined
      : [
          ...(bridges.data ?? []).map((value) => ({ value, label: value })),
          ...(!container && mayUseNat() ? [{ value: NAT, label: "NAT through the node" }] : []),
          { value: NO_NIC, label: "No network" },
        ];
  const noStorage = `You cannot allocate ${container ? "container" : "VM"} disks on any storage of ${node}.`;
  const noBridge =
    bridges.data?.length === 0
      ? `${node} has no bridge that you can use. ${form.values.bridge === NAT ? "With NAT and DHCP, the VM can connect out, but cannot be reached. " : ""}The node's Network tab shows how to add one.`
      : undefined;
  return (
    <>
      <FieldRow>
        <TextField form={form} name="cores" label="Cores" type="number" min={1} max={512} required />
        <TextField form={form} name="memory" label="Memory" {...MEMORY} required />
        <TextField form={form} name="size" label="Disk size" {...DISK_SIZE} hint={sizeHint} />
      </FieldRow>
      <FieldRow>
        <AutoSelect
          form={form}
          name="storage"
          label="Storage"
          options={storages}
          hint={storages?.length === 0 ? noStorage : undefined}
        />
        <AutoSelect
          form={form}
          name="bridge"
          label="Network"
          options={bridges.error ? undefined : networks}
          hint={bridges.error ? errorText(bridges.error) : noBridge}
        />
      </FieldRow>
    </>
  );
}

/** The SSH keys and the IPv4 address. `unset` says what an empty field means for a clone. */
export function Access<V extends Common>({ form, unset }: Props<V> & { unset?: string }) {
  const { address, bridge } = form.values;
  return (
    <>
      <TextArea
        form={form}
        name="keys"
        label="SSH public keys"
        rows={2}
        mono
        placeholder={unset ?? "ssh-ed25519 AAAA…"}
      />
      {(unset || bridge !== NO_NIC) && (
        <FieldRow>
          <TextField
            form={form}
            name="address"
            label="IPv4 address"
            placeholder={unset ?? "DHCP, or such as 192.0.2.5/24"}
          />
          <TextField
            form={form}
            name="gateway"
            label="Gateway"
            placeholder={unset}
            disabled={["", "dhcp"].includes(address.trim())}
          />
        </FieldRow>
      )}
    </>
  );
}

/** The VLAN, the tags and the boot behavior. */
export function Extras<V extends Common>({ form, hasNic = true }: Props<V> & { hasNic?: boolean }) {
  return (
    <>
      <FieldRow>
        <TextField form={form} name="tags" label="Tags" placeholder="production web" />
        {hasNic && (
          <TextField
            form={form}
            name="vlan"
            label="VLAN tag"
            type="number"
            min={1}
            max={4094}
            placeholder="None"
            disabled={form.values.bridge.startsWith(":")}
          />
        )}
      </FieldRow>
      <CheckField form={form} name="onboot" label="Start when the node boots" />
    </>
  );
}

/** Whether the new guest is started and protected by HA. `storage` will hold its disks, if that is known. */
export function Launch<V extends Common>({ form, storage, isVm }: Props<V> & { storage: string; isVm?: boolean }) {
  const { ha, node } = form.values;
  const isLocal = findStorage(node, storage)?.shared === false;
  const hint = isVm
    ? "Its disks get a replica on another node, so a failover loses no write."
    : `${storage} is not shared, so HA cannot recover the guest on another node.`;
  return (
    <>
      <FieldRow>
        {mayOnNew(form.values, "VM.PowerMgmt") && <CheckField form={form} name="start" label="Start after creation" />}
        {mayUseHa() && <CheckField form={form} name="ha" label="Protect with HA" hint={ha && isLocal && hint} />}
      </FieldRow>
      {ha && !isVm && !hasSharedDisks() && (
        <Notice tone="warn" actions={<AddStorageButton small />}>
          There is no shared storage for disks yet. This form keeps your input while one is added.
        </Notice>
      )}
    </>
  );
}
