// Whether a firewall filters, why not, and its switch.
import { FirewallService, State } from "../../gen/quorate/firewall/v1/firewall_pb.js";
import { client } from "../api/client.js";
import { errorText, sentence } from "../api/errors.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { href } from "../state/router.js";
import {
  Button,
  FormDialog,
  Notice,
  TextField,
  type Tone,
  confirm,
  list,
  openDialog,
  useForm,
  useQuery,
} from "../ui/index.js";
import {
  SectionKind,
  addEntry,
  addSection,
  entriesOf,
  findSection,
  getOption,
  parseSwitch,
  setOptions,
} from "./file.js";
import { FORM_ERRORS, type Firewall } from "./store.js";

const MANAGEMENT = { kind: SectionKind.IP_SET, name: "management" };

/** Enabling the cluster's firewall can lock this browser out, so the dialog offers to admit it in the same write. */
function EnableClusterDialog({ firewall, close }: { firewall: Firewall; close: () => void }) {
  const network = useQuery((signal) => client(FirewallService).getNetwork({}, { signal }), []).data?.localNetwork;
  const admitted = entriesOf(firewall.file, MANAGEMENT).map(({ text }) => text);
  const form = useForm({
    ...FORM_ERRORS,
    initial: { cidr: "" },
    submit: ({ cidr }) => {
      const create = findSection(firewall.file, MANAGEMENT) ? [] : [addSection(MANAGEMENT)];
      const isNew = cidr.trim() && !admitted.includes(cidr.trim());
      return firewall.save(...(isNew ? [...create, addEntry(MANAGEMENT, { cidr })] : []), setOptions({ enable: "1" }));
    },
  });
  return (
    <FormDialog title="Enable the cluster's firewall?" form={form} close={close} action="Enable">
      <p>All nodes start to filter at once. The cluster's own traffic is never blocked.</p>
      <Notice tone="warn" title="Do not lock yourself out.">
        Unless a rule or the policy admits more, this web UI and SSH are then reachable only from the cluster's network
        {network && ` (${network})`} and from the IP set "management" ({admitted.join(", ") || "empty"}).
      </Notice>
      <TextField
        form={form}
        name="cidr"
        label='Add to "management"'
        placeholder="198.51.100.0/24"
        hint="Your address or network, if it is not among those."
        autoFocus
      />
    </FormDialog>
  );
}

function describe(
  { kind, file: { clusterEnabled }, nics }: Firewall,
  isOn: boolean,
  unfiltered: string[],
): [Tone, string, string] {
  if (kind === "cluster")
    return isOn
      ? [
          "good",
          "The firewall is on",
          "These rules apply to every node, after its own. A guest is filtered once its own firewall is on.",
        ]
      : ["off", "The firewall is off", "No node and no guest is filtered. You can prepare the rules first."];
  if (!isOn)
    return [
      "off",
      `The firewall of this ${kind} is off`,
      clusterEnabled ? "Its rules have no effect." : "Its rules have no effect. The cluster's firewall is off too.",
    ];
  if (!clusterEnabled)
    return ["warn", `This ${kind} is not filtered`, "Its firewall is on, but that of the cluster is off."];
  if (kind === "node")
    return ["good", "The firewall of this node is on", "Its own rules apply first, then those of the cluster."];
  if (unfiltered.length)
    return [
      "warn",
      unfiltered.length < nics.length ? "This guest is only partly filtered" : "This guest is not filtered",
      `Turn on the firewall option of ${list(unfiltered)} under Hardware.`,
    ];
  return [
    "good",
    "The firewall of this guest is on",
    nics.length ? `It filters ${list(nics)}.` : "It applies to each NIC that has the firewall option.",
  ];
}

/** The state that the files ask for, with the switch. `unfiltered` names a guest's NICs without `firewall=1`. */
export function Switch({ firewall, unfiltered }: { firewall: Firewall; unfiltered: string[] }) {
  const { kind, file, mayEdit } = firewall;
  const { clusterEnabled } = file;
  const value = getOption(file, "enable");
  // As in filterd, an unreadable value enables the firewall.
  const isOn =
    kind === "cluster" ? clusterEnabled : value === undefined ? kind === "node" : (parseSwitch(value) ?? true);
  const [tone, title, text] = describe(firewall, isOn, unfiltered);
  const verb = isOn ? "Disable" : "Enable";
  const toggle = () => {
    if (kind === "cluster" && !isOn)
      return void openDialog((close) => <EnableClusterDialog firewall={firewall} close={close} />);
    const whenOn =
      kind === "node"
        ? 'The web UI and SSH of this node may then be reachable only from the cluster\'s network and the IP set "management".'
        : "New connections then need a rule or a policy that accepts them.";
    const whenOff =
      kind === "cluster"
        ? "No node and no guest is filtered any more."
        : `All traffic of this ${kind} passes unfiltered.`;
    confirm({
      title: `${verb} the firewall of this ${kind}?`,
      body: isOn ? whenOff : whenOn,
      action: verb,
      danger: isOn,
      run: () => firewall.save(setOptions({ enable: isOn ? "0" : "1" })),
    });
  };
  const actions = (
    <>
      {kind !== "cluster" && !clusterEnabled && can("/", "Sys.Audit") && (
        <Button href={href.cluster("firewall")}>Cluster firewall</Button>
      )}
      {mayEdit && (
        <Button icon="shield" disabled={readOnly.value} onClick={toggle}>
          {verb} firewall
        </Button>
      )}
    </>
  );
  return (
    <Notice tone={tone} title={`${title}.`} actions={actions}>
      {text}
    </Notice>
  );
}

/** The nodes on which the kernel does not have the rules that the files ask for, grouped by cause. */
export function NodeFaults({ nodes }: { nodes: string[] }) {
  const faultsOf = async (node: string, signal: AbortSignal): Promise<string[]> => {
    const { state, reason, problems } = await client(FirewallService, node).getStatus(
      {},
      { signal, timeoutMs: 10_000 },
    );
    const general = problems.filter(({ file }) => !file).map(({ text }) => sentence(text));
    return state === State.FAILED
      ? [`The rules could not be installed. ${sentence(reason)}`, ...general]
      : state === State.STOPPED
        ? ["Root has stopped the firewall; nothing is filtered."]
        : general;
  };
  const load = async (signal: AbortSignal) => {
    const audited = nodes.filter((node) => can(`/nodes/${node}`, "Sys.Audit"));
    const faults = await Promise.all(
      audited.map((node) =>
        faultsOf(node, signal).catch((error: unknown) => [`The firewall's state is unknown. ${errorText(error)}`]),
      ),
    );
    return [...new Set(faults.flat())].map((fault) => ({
      fault,
      nodes: audited.filter((_, at) => faults[at]?.includes(fault)),
    }));
  };
  const { data = [] } = useQuery(load, [nodes.join()], { watch: "firewall/", every: 15_000 });
  return (
    <>
      {data.map(({ fault, nodes }) => (
        <Notice key={fault} tone="bad" title={`On ${list(nodes)}:`}>
          {fault}
        </Notice>
      ))}
    </>
  );
}
