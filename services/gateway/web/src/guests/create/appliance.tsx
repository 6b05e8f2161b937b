/** The form that creates a VM from an OVA or an OVF descriptor. */
import { ContentService, type GetImportMetadataResponse } from "../../../gen/quorate/guest/v1/storage_pb.js";
import { client } from "../../api/client.js";
import { errorText } from "../../api/errors.js";
import { readOnly } from "../../state/quorum.js";
import {
  bytes,
  Dialog,
  FieldRow,
  FormDialog,
  type FormState,
  Loaded,
  Notice,
  TextField,
  useForm,
  useQuery,
} from "../../ui/index.js";
import { fileOf } from "../config/model.js";
import { diskStorages, formatOn, mayUseNat, useBridges } from "../config/sources.js";
import { MEMORY } from "../config/system.js";
import { AutoSelect, Identity, Launch, Placement } from "./fields.js";
import { once, RUNNING, useOutcome } from "./outcome.js";
import { COMMON, type Common, NO_NIC, problemsOf } from "./plan.js";
import { CREATE_ERRORS, createConfigured, fieldOf } from "./submit.js";

interface Props {
  /** The volume ID of the file. */
  source: string;
  /** The nodes that can read it; the first one is preferred. */
  nodes: string[];
  close: () => void;
}

/** `networkN` is the bridge for the appliance's Nth network. */
type Values = Common & {
  sockets: string;
  [network: `network${number}`]: string;
};

/** The choice of a bridge that keeps a NIC, with its link down. */
const DISCONNECTED = ":disconnected";
const SHOWN = ["name", "vmid", "pool", "storage", "cores", "memory"];

const networksOf = ({ nics }: GetImportMetadataResponse) => [...new Set(nics.map((nic) => nic.network))];

/** Creates the VM. The node writes the lines of its disks and NICs, for the chosen storage and bridges. */
async function create(source: string, networks: string[], values: Values): Promise<number> {
  const { node, storage, cores, sockets, memory } = values;
  const choiceOf = (network: string) => values[`network${networks.indexOf(network)}`] ?? NO_NIC;
  const bridgeOf = (network: string) => (choiceOf(network).startsWith(":") ? "" : choiceOf(network));
  const bridges = Object.fromEntries(networks.map((network) => [network, bridgeOf(network)]));
  const request = { source, storage, format: formatOn(storage), bridges };
  const { entries, nics } = await client(ContentService, node).getImportMetadata(request);
  const dropped = nics.filter((nic) => choiceOf(nic.network) === NO_NIC).map((nic) => nic.key);
  const kept = entries.filter(({ key }) => !dropped.includes(key)).map(({ key, value }) => [key, value]);
  return createConfigured(values, {
    ...Object.fromEntries(kept),
    name: values.name.trim(),
    cores,
    sockets,
    memory,
  });
}

/** One bridge for each network. Only the first is connected by default: a router must not get all its ports on one bridge. */
function Networks({ form, metadata }: { form: FormState<Values>; metadata: GetImportMetadataResponse }) {
  const bridges = useBridges(form.values.node);
  // A NIC without a bridge counts as one with NAT.
  const unconnected = mayUseNat() ? DISCONNECTED : NO_NIC;
  const options = bridges.data && [
    ...bridges.data.map((value) => ({ value, label: value })),
    ...(mayUseNat() ? [{ value: DISCONNECTED, label: "Disconnected" }] : []),
    { value: NO_NIC, label: "No NIC" },
  ];
  const nicsOf = (network: string) =>
    metadata.nics.filter((nic) => nic.network === network).map((nic) => `${nic.key} (${nic.model})`);
  return (
    <>
      {networksOf(metadata).map((network, index) => (
        <AutoSelect
          key={network}
          form={form}
          name={`network${index}`}
          label={`Network ${network}`.trim()}
          options={options}
          preferred={index > 0 ? unconnected : undefined}
          hint={bridges.error ? errorText(bridges.error) : nicsOf(network).join(", ")}
        />
      ))}
    </>
  );
}

function ImportForm({ source, nodes, close, metadata }: Props & { metadata: GetImportMetadataResponse }) {
  const finish = useOutcome();
  const stated = (wanted: string) => metadata.entries.find(({ key }) => key === wanted)?.value ?? "";
  const form: FormState<Values> = useForm<Values>({
    initial: {
      ...COMMON,
      node: nodes[0] ?? "",
      name: stated("name"),
      cores: stated("cores"),
      sockets: stated("sockets"),
      memory: stated("memory") || COMMON.memory,
      start: false,
    },
    validate: (values) => problemsOf(values, false),
    submit: (values) => finish(once(values, (named) => create(source, networksOf(metadata), named))),
    errors: CREATE_ERRORS,
    fields: (failure) => SHOWN.find((field) => field === fieldOf(failure)),
  });
  const { node, storage } = form.values;
  const total = metadata.disks.reduce((sum, disk) => sum + Number(disk.sizeBytes), 0);
  const disks = metadata.disks.map(({ key, sizeBytes }) => (sizeBytes ? `${key} (${bytes(sizeBytes)})` : key));
  return (
    <FormDialog
      title={`Import ${fileOf(source)}`}
      form={form}
      close={close}
      action="Import"
      wide
      disabled={readOnly.value}
    >
      <Identity form={form} label="Name" />
      <Placement form={form} only={nodes} why="does not have the file" />
      <FieldRow>
        <TextField form={form} name="sockets" label="Sockets" type="number" min={1} max={512} required />
        <TextField form={form} name="cores" label="Cores" type="number" min={1} max={512} required />
        <TextField form={form} name="memory" label="Memory" {...MEMORY} required />
      </FieldRow>
      <AutoSelect
        form={form}
        name="storage"
        label="Storage"
        options={diskStorages(node, false, total)}
        hint={disks.join(", ")}
      />
      <Networks form={form} metadata={metadata} />
      <Launch form={form} storage={storage} isVm />
      {metadata.warnings.length > 0 && (
        <Notice tone="warn" title="The VM differs from the original:">
          <ul>
            {metadata.warnings.map(({ message }, index) => (
              <li key={`${index} ${message}`}>{message}</li>
            ))}
          </ul>
        </Notice>
      )}
      {form.busy && <Notice>{RUNNING}</Notice>}
    </FormDialog>
  );
}

/** Reads the file, and then shows the form. */
export function ImportDialog(props: Props) {
  const { source, nodes, close } = props;
  const load = (signal: AbortSignal) => client(ContentService, nodes[0]).getImportMetadata({ source }, { signal });
  const query = useQuery(load, [source]);
  if (query.data) return <ImportForm {...props} metadata={query.data} />;
  return (
    <Dialog title={`Import ${fileOf(source)}`} close={close}>
      <Loaded query={query}>{() => null}</Loaded>
    </Dialog>
  );
}
