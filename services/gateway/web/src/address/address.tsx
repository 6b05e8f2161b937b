// The floating address: its holder, the candidates, and its setting.
import {
  type FloatingAddress,
  type FloatingAddressNode,
  FloatingAddressService,
  type GetFloatingAddressResponse,
  FloatingAddressNode_State as State,
} from "../../gen/quorate/cluster/v1/floating_address_pb.js";
import { client } from "../api/client.js";
import { existing, rebased } from "../api/edits.js";
import { sentence } from "../api/errors.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { handoverUrl } from "../state/session.js";
import {
  Button,
  Card,
  type Column,
  confirm,
  duration,
  Empty,
  FieldRow,
  FormDialog,
  KeyValues,
  Loaded,
  list,
  millis,
  NodeLink,
  Notice,
  openDialog,
  Status,
  span,
  Table,
  TextField,
  type Tone,
  toast,
  useForm,
  useQuery,
  when,
} from "../ui/index.js";

/** The addresses as the hosts of URLs. */
const hostsOf = ({ ipv4, ipv6 }: FloatingAddress) =>
  [ipv4.split("/")[0] ?? "", ipv6 && `[${ipv6.split("/")[0]}]`].filter(Boolean);

/** Whether this page was loaded from the floating address. */
export const servesPage = (address: FloatingAddress) =>
  [...hostsOf(address), ...address.dnsNames].includes(location.hostname);

/** The floating address, kept current. */
export const useAddress = (every?: number) =>
  useQuery((signal) => client(FloatingAddressService).getFloatingAddress({}, { signal }), [], {
    every,
    watch: "floating-address.json",
  });

/** A link that continues the session at the floating address; nothing if the page is there, or no node holds it. */
export function ContinueThere({ status: { address, holder } }: { status: GetFloatingAddressResponse }) {
  if (!address || !holder || servesPage(address)) return null;
  const [host] = hostsOf(address);
  return (
    <a class="button small" rel="noreferrer" href={handoverUrl(`${host}:${location.port || 443}`)}>
      Continue on {host}
    </a>
  );
}

const valuesOf = (address?: FloatingAddress) => ({
  ipv4: address?.ipv4 ?? "",
  ipv6: address?.ipv6 ?? "",
  interface: address?.interface ?? "",
  names: address?.dnsNames.join(", ") ?? "",
});

function AddressDialog({ address, saved, close }: { address?: FloatingAddress; saved: () => void; close: () => void }) {
  const lacksPrefix = (text: string) => text.trim() !== "" && !/\/\d+$/.test(text.trim());
  const form = useForm({
    initial: valuesOf(address),
    validate: ({ ipv4, ipv6 }) => ({
      ipv4: `${ipv4}${ipv6}`.trim()
        ? lacksPrefix(ipv4) && "Add the prefix length, such as /24."
        : "Enter an IPv4 address, an IPv6 address, or both.",
      ipv6: lacksPrefix(ipv6) && "Add the prefix length, such as /64.",
    }),
    async submit(edited) {
      const current = (await client(FloatingAddressService).getFloatingAddress({})).address;
      const values = rebased(valuesOf(address), edited, valuesOf(address ? existing(current) : current));
      const { warnings } = await client(FloatingAddressService).setFloatingAddress({
        address: {
          ipv4: values.ipv4.trim(),
          ipv6: values.ipv6.trim(),
          interface: values.interface.trim(),
          dnsNames: values.names.split(/[\s,]+/).filter(Boolean),
        },
      });
      if (warnings.length > 0) toast(`The address was set. ${warnings.map(sentence).join(" ")}`, "warn");
      saved();
    },
  });
  return (
    <FormDialog title="Floating address" form={form} close={close} action="Save">
      <p>Choose an unused address in a subnet that all nodes are in.</p>
      {address && servesPage(address) && (
        <Notice tone="warn">This page uses the address. If you change it, open the UI at the new one.</Notice>
      )}
      <FieldRow>
        <TextField form={form} name="ipv4" label="IPv4 address" placeholder="192.0.2.10/24" mono />
        <TextField form={form} name="ipv6" label="IPv6 address" placeholder="2001:db8::10/64" mono />
      </FieldRow>
      <TextField form={form} name="interface" label="Interface" placeholder="Each node's interface in that subnet" />
      <TextField
        form={form}
        name="names"
        label="DNS names"
        hint="Every node's certificate covers them. Create the DNS records yourself."
      />
    </FormDialog>
  );
}

const STATES: Record<State, [Tone, string]> = {
  [State.UNSPECIFIED]: ["off", "Unknown"],
  [State.HOLDER]: ["good", "Holder"],
  [State.CANDIDATE]: ["off", "Candidate"],
  [State.LAST_RESORT]: ["warn", "Last resort"],
  [State.INELIGIBLE]: ["bad", "Not eligible"],
};

const COLUMNS: Column<FloatingAddressNode>[] = [
  { title: "Node", width: 140, cell: ({ name }) => <NodeLink name={name} /> },
  {
    title: "Role",
    width: 140,
    cell({ state }) {
      const [tone, text] = STATES[state] ?? STATES[State.UNSPECIFIED];
      return <Status tone={tone}>{text}</Status>;
    },
  },
  { title: "Interface", width: 140, optional: true, cell: ({ interfaces }) => interfaces.join(", ") },
  { title: "Why", cell: ({ reason }) => reason && sentence(reason) },
];

function Details({ status }: { status: GetFloatingAddressResponse }) {
  const { address, holder, heldSince, nodes, problem, failoverTime } = status;
  const notice = problem && <Notice tone="warn">{sentence(problem)}</Notice>;
  if (!address) {
    return (
      notice || (
        <Empty title="No floating address" icon="network">
          One address for the web UI and the API, which moves to another node when its holder stops or fails.
        </Empty>
      )
    );
  }
  return (
    <>
      {notice}
      <KeyValues
        items={[
          ["Address", list([address.ipv4, address.ipv6].filter(Boolean))],
          address.dnsNames.length > 0 && ["DNS names", address.dnsNames.join(", ")],
          ["Held by", holder ? `${holder}${heldSince ? ` since ${when(millis(heldSince))}` : ""}` : "No node"],
          failoverTime && ["Failover", `Within ${duration(span(failoverTime))} of the holder's failure`],
        ]}
      />

      <Table label="Candidates for the address" rows={nodes} rowKey={({ name }) => name} columns={COLUMNS} wrap />
    </>
  );
}

/** The card. */
export function FloatingAddressCard() {
  const query = useAddress(2000);
  const { data, reload } = query;
  const address = data?.address;
  const edit = () => void openDialog((close) => <AddressDialog address={address} saved={reload} close={close} />);
  const remove = () =>
    confirm({
      title: "Remove the floating address?",
      body: `Clients that use it lose their connection${address && servesPage(address) ? ", and so does this page" : ""}. The nodes' own addresses keep working.`,
      action: "Remove",
      danger: true,
      run: () =>
        client(FloatingAddressService)
          .removeFloatingAddress({})
          .then(() => void reload()),
    });
  const mayEdit = can("/", "Sys.Modify");
  const actions = data && (
    <>
      <ContinueThere status={data} />
      {mayEdit && (
        <Button small icon={address ? "edit" : "plus"} disabled={readOnly.value} onClick={edit}>
          {address ? "Change address" : "Set address"}
        </Button>
      )}
      {mayEdit && (address || data.problem) && (
        <Button small icon="trash" disabled={readOnly.value} onClick={remove}>
          Remove address
        </Button>
      )}
    </>
  );
  return (
    <Card title="Floating address" actions={actions}>
      <Loaded query={query}>{(status) => <Details status={status} />}</Loaded>
    </Card>
  );
}
