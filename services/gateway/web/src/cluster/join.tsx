// Adding a node: a join token in exchange for root's password, and the tokens that are still valid.
import { signal } from "@preact/signals";
import { useState } from "preact/hooks";

import { AccessService } from "../../gen/quorate/gateway/v1/access_pb.js";
import { ClusterService, type Token } from "../../gen/quorate/gateway/v1/gateway_pb.js";
import { QuorumNode_State as State } from "../../gen/quorate/quorum/v1/quorum_pb.js";
import { client } from "../api/client.js";
import { NO_PROOF, ROOT_ERRORS, ROOT_FIELDS, RootPassword } from "../login/root-password.js";
import { now } from "../state/connection.js";
import { can } from "../state/permissions.js";
import { configured, readOnly, votes } from "../state/quorum.js";
import { session } from "../state/session.js";
import {
  Button,
  Card,
  type Column,
  Copy,
  confirm,
  Dialog,
  Empty,
  FormDialog,
  Loaded,
  millis,
  Notice,
  openDialog,
  Status,
  Table,
  TextField,
  useForm,
  useQuery,
  when,
} from "../ui/index.js";

/** Tokens are stored below `priv/`, whose changes a login cannot watch. */
const issuedCount = signal(0);

interface Issued {
  token: string;
  expires: number;
  nodeName: string;
  /** The nodes that the cluster had before. */
  known: string[];
}

/** The command for the new node, and the progress of its join. */
function JoinCommand({ issued, close }: { issued: Issued; close: () => void }) {
  const gateway =
    configured.value?.nodes.find(({ name }) => name === session.value?.node)?.gatewayAddress || location.host;
  const address = gateway.includes("[") ? `'${gateway}'` : gateway.replace(/:8006$/, "");
  const newcomer = votes.value?.nodes.find(
    ({ name }) => name && !issued.known.includes(name) && (!issued.nodeName || name === issued.nodeName),
  );
  const hasJoined = newcomer?.state === State.MEMBER && newcomer.votes > 0;
  const footer = (
    <Button kind={hasJoined ? "primary" : undefined} onClick={close}>
      {hasJoined ? "Done" : "Close"}
    </Button>
  );
  return (
    <Dialog title="Add node" close={close} footer={footer} wide>
      <div class="stack">
        <p>
          Run this as root on {issued.nodeName || "the new node"}. It needs Quorate installed and no guests; the
          cluster's configuration replaces its own.
        </p>
        <Copy text={`pvecm add ${address} --token ${issued.token}`} />
        <Notice tone="warn">
          The token gives one host all of the cluster's keys. It is shown only now, and expires at{" "}
          {when(issued.expires)}.
        </Notice>
        <p role="status">
          {newcomer ? (
            <Status tone={hasJoined ? "good" : "busy"}>
              {hasJoined ? `${newcomer.name} has joined the cluster.` : `${newcomer.name} is joining…`}
            </Status>
          ) : now.value > issued.expires ? (
            <Status tone="bad">The token has expired.</Status>
          ) : (
            <Status tone="busy">Waiting for the node…</Status>
          )}
        </p>
      </div>
    </Dialog>
  );
}

function AddNode({ close }: { close: () => void }) {
  const [issued, setIssued] = useState<Issued>();
  const members = votes.value?.nodes.map(({ name }) => name) ?? [];
  const form = useForm({
    // A field called `nodeName` would hide that property of its form element.
    initial: { host: "", ...NO_PROOF },
    validate: ({ host }) => ({
      host:
        !/^([a-z\d]([a-z\d-]{0,61}[a-z\d])?)?$/i.test(host.trim()) &&
        "Enter a host name without a domain: letters, digits and inner hyphens.",
    }),
    errors: ROOT_ERRORS,
    fields: ROOT_FIELDS,
    async submit({ rootPassword, rootCode: secondFactor, ...values }) {
      const nodeName = values.host.trim();
      const { token, expires } = await client(AccessService).requestJoinToken({ rootPassword, secondFactor, nodeName });
      issuedCount.value += 1;
      setIssued({ token, expires: millis(expires), nodeName, known: members });
      form.reset();
      return false;
    },
  });
  if (issued) return <JoinCommand issued={issued} close={close} />;
  return (
    <FormDialog title="Add node" form={form} close={close} action="Create join token">
      <RootPassword form={form} why="A new node receives the cluster's keys." />
      <TextField
        form={form}
        name="host"
        label="Name of the new node"
        hint="Optional. Only a node of this name can then use the token."
      />
    </FormDialog>
  );
}

/** Opens the dialog that issues a join token. */
export function AddNodeButton() {
  return (
    <Button
      kind="primary"
      icon="plus"
      disabled={readOnly.value}
      onClick={() => void openDialog((close) => <AddNode close={close} />)}
    >
      Add node
    </Button>
  );
}

/** The join tokens that are neither used nor expired. */
export function JoinTokens() {
  const query = useQuery(
    (signal) => client(ClusterService).listTokens({}, { signal }),
    [issuedCount.value, votes.value?.nodes.length],
    { every: 15_000 },
  );
  const revoke = ({ tokenId }: Token) =>
    void confirm({
      title: `Revoke join token ${tokenId}?`,
      body: "No node can join with it afterwards.",
      action: "Revoke",
      danger: true,
      run: () => client(ClusterService).revokeToken({ tokenId }).then(query.reload),
    });
  const columns: Column<Token>[] = [
    { title: "ID", cell: ({ tokenId }) => <span class="mono">{tokenId}</span> },
    { title: "For", cell: ({ nodeName }) => nodeName || "Any node" },
    { title: "Issued on", optional: true, cell: ({ issuedBy }) => issuedBy },
    { title: "Expires", cell: ({ expires }) => when(millis(expires)) },
  ];
  const empty = (
    <Empty title="No join tokens" icon="key">
      Adding a node creates a single-use token, which is listed here until it is used or expires.
    </Empty>
  );
  return (
    <Card title="Join tokens" flush>
      <Loaded query={query}>
        {({ tokens }) => (
          <Table
            label="Join tokens"
            rows={tokens}
            rowKey={({ tokenId }) => tokenId}
            columns={columns}
            empty={empty}
            menu={
              can("/", "Sys.Modify")
                ? (token) => [
                    {
                      label: "Revoke",
                      icon: "trash",
                      danger: true,
                      disabled: readOnly.value,
                      run: () => revoke(token),
                    },
                  ]
                : undefined
            }
          />
        )}
      </Loaded>
    </Card>
  );
}
