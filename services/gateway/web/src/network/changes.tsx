// Changes before their trial: those pending on one node, and those for all nodes.
import "../files/files.css";

import type { MessageInitShape } from "@bufbuild/protobuf";

import {
  type GetHostNetworkResponse,
  type NetworkEditSchema,
  type NetworkProblem,
  NetworkService,
  type NodeNetworkPlan,
} from "../../gen/quorate/cluster/v1/network_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { type RootProof, rootHeaders } from "../api/root-password.js";
import { scrollable } from "../files/changes.js";
import { NO_PROOF, ROOT_ERRORS, ROOT_FIELDS, RootPassword } from "../login/root-password.js";
import { nodes } from "../state/resources.js";
import {
  Button,
  Card,
  CheckField,
  confirm,
  FormDialog,
  type FormState,
  Notice,
  openDialog,
  useForm,
} from "../ui/index.js";

/** The node of the page, its configuration as the user saw it, and how to refresh the page. */
export interface Target {
  node: string;
  network: GetHostNetworkResponse;
  reload: () => void;
}

/** A change of one interface. */
export type Edit = MessageInitShape<typeof NetworkEditSchema>;

function Diff({ node, diff, problems }: { node: string; diff: string; problems: NetworkProblem[] }) {
  const lines = diff
    .slice(Math.max(0, diff.indexOf("@@")))
    .trimEnd()
    .split("\n");
  return (
    <div class="stack">
      {problems.map(({ file, line, message, warning, interruptedGuests }, index) => (
        <Notice
          key={index}
          tone={warning || interruptedGuests.length ? "warn" : "bad"}
          title={`${file}, line ${line}:`}
        >
          {sentence(message)}
        </Notice>
      ))}
      <pre class="code files-text files-changes" {...scrollable(`Changes on ${node}`)}>
        {lines.map((line, index) => {
          const Part = line.startsWith("+") ? "ins" : line.startsWith("-") ? "del" : "span";
          return <Part key={index}>{`${line}\n`}</Part>;
        })}
      </pre>
    </div>
  );
}

const WHY_ROOT = "A network change can redirect the storage traffic of a host.";

/** Stands among VMIDs for the unknown clients of a storage server on the node. */
const STORAGE_CLIENTS = 0;

/** The running guests whose network or storage the changes can interrupt. */
const interrupted = (problems: NetworkProblem[]) =>
  [...new Set(problems.flatMap(({ interruptedGuests }) => interruptedGuests))].sort((a, b) => a - b);

/** What makes an acceptance unnecessary. */
const precaution = (guests: number[]) =>
  [
    ...(guests.includes(STORAGE_CLIENTS) ? ["stop the storage server"] : []),
    ...(guests.some((vmid) => vmid !== STORAGE_CLIENTS) ? ["migrate or shut down the guests"] : []),
  ].join(" and ");

/** Why no trial can start yet: `guests` run, and the user has not accepted their interruption. */
const unaccepted = (guests: number[], accepts: boolean) =>
  guests.length > 0 && !accepts && `Accept the interruption, or ${precaution(guests)}.`;

function Interruption<V extends { accepts: boolean }>({ form, guests }: { form: FormState<V>; guests: number[] }) {
  if (!guests.length) return null;
  const vmids = guests.filter((vmid) => vmid !== STORAGE_CLIENTS);
  const running = vmids.length ? [`${vmids.length > 1 ? "guests" : "guest"} ${vmids.join(", ")}`] : [];
  const clients = vmids.length < guests.length ? ["clients of the node's storage server"] : [];
  const names = [...running, ...clients].join(" and the ");
  return (
    <>
      <Notice tone="warn" title={`The changes can cut off the ${running.length ? "running " : ""}${names}.`}>
        Network disks and mounted shares can lose writes in an outage, and no check tests a guest's network. To be safe,
        {` ${precaution(guests)} first.`}
      </Notice>
      <CheckField
        form={form as FormState<{ accepts: boolean }>}
        name="accepts"
        label={`Accept an interruption of the ${names}`}
      />
    </>
  );
}

function Apply({ node, network, reload, close }: Target & { close: () => void }) {
  const acceptedGuests = interrupted(network.problems);
  const request = { digest: network.digest, requireConfirmation: true, acceptedGuests };
  const form = useForm({
    initial: { accepts: false, ...NO_PROOF },
    errors: ROOT_ERRORS,
    fields: ROOT_FIELDS,
    async submit(proof) {
      const options = { timeoutMs: 30_000, headers: rootHeaders(proof) };
      await client(NetworkService, node).applyNetwork(request, options).finally(reload);
    },
  });
  return (
    <FormDialog
      title={`Apply the changes on ${node}`}
      form={form}
      close={close}
      action="Start trial"
      disabled={unaccepted(acceptedGuests, form.values.accepts)}
    >
      <p>
        {node} tries the changes. It undoes them unless it still reaches its peers, storages and gateway, and you keep
        them before the countdown ends. No guest starts on it meanwhile.
      </p>
      <p>If you are changing the address that this page uses, open the page on another node first.</p>
      <Interruption form={form} guests={acceptedGuests} />
      <RootPassword form={form} why={WHY_ROOT} />
    </FormDialog>
  );
}

/** The card with a node's pending changes. */
export function Pending({ node, network, reload, editable }: Target & { editable: boolean }) {
  const { diff, problems } = network;
  const service = client(NetworkService, node);
  const apply = () => openDialog((close) => <Apply node={node} network={network} reload={reload} close={close} />);
  const discard = () =>
    confirm({
      title: `Discard the pending changes of ${node}`,
      body: "The running network stays as it is.",
      action: "Discard",
      danger: true,
      run: () => service.revertNetwork({}).then(reload),
    });
  const blocked = problems.some((it) => !it.warning && !it.interruptedGuests.length) && "Correct the errors first.";
  const actions = editable && (
    <>
      <Button icon="undo" onClick={discard}>
        Discard
      </Button>
      <Button kind="primary" icon="play" disabled={blocked} onClick={apply}>
        Apply
      </Button>
    </>
  );
  return (
    <Card title="Pending changes" actions={actions}>
      <Diff node={node} diff={diff} problems={problems} />
    </Card>
  );
}

function Review(props: {
  plans: NodeNetworkPlan[];
  start: (asks: boolean, acceptedGuests: number[], proof: RootProof) => Promise<void>;
  close: () => void;
}) {
  const guests = interrupted(props.plans.flatMap(({ warnings }) => warnings));
  const form = useForm({
    initial: { asks: true, accepts: false, ...NO_PROOF },
    errors: ROOT_ERRORS,
    fields: ROOT_FIELDS,
    submit: ({ asks, ...proof }) => props.start(asks, guests, proof),
  });
  const disabled =
    (props.plans.every(({ diff }) => !diff) && "There is nothing to change.") ||
    unaccepted(guests, form.values.accepts);
  return (
    <FormDialog
      title="Apply on all nodes"
      form={form}
      close={props.close}
      action="Start trials"
      disabled={disabled}
      wide
    >
      <p>
        One node at a time tries its changes. At the first failure, that node undoes them and the later nodes stay
        unchanged.
      </p>
      <CheckField form={form} name="asks" label="Wait for my confirmation on each node" />
      <Interruption form={form} guests={guests} />
      <RootPassword form={form} why={WHY_ROOT} />
      {props.plans.map(({ node, diff, warnings }) => (
        <section key={node}>
          <h3>{node}</h3>
          {diff ? <Diff node={node} diff={diff} problems={warnings} /> : <p class="muted">No changes.</p>}
        </section>
      ))}
    </FormDialog>
  );
}

/** Submits a form: as a pending change, or for all nodes after a review, during which the form stays open. */
export async function submitEdit(
  target: Target,
  everywhere: boolean,
  editOf: (node: string) => Edit,
  closeForm: () => void,
): Promise<boolean> {
  const service = client(NetworkService, target.node);
  if (!everywhere) {
    await service.editNetwork({ edits: [editOf(target.node)] }).then(target.reload);
    return true;
  }
  const names = nodes.value.map(({ name }) => name);
  const request = { nodes: names, nodeEdits: names.map((node) => ({ node, edits: [editOf(node)] })) };
  // The dry run names the guests, and the review asks about them.
  const { plans } = await service.applyClusterNetwork({ ...request, dryRun: true, acceptInterruption: true });
  const start = (requireConfirmation: boolean, acceptedGuests: number[], proof: RootProof) =>
    service
      .applyClusterNetwork({ ...request, requireConfirmation, acceptedGuests }, { headers: rootHeaders(proof) })
      .finally(target.reload)
      .then(closeForm);
  openDialog((close) => <Review plans={plans} start={start} close={close} />);
  return false;
}
