// A node's network: its interfaces, their pending changes, and the running trial.
import { anyUnpack } from "@bufbuild/protobuf/wkt";
import { useEffect } from "preact/hooks";

import { NetworkTrialSchema } from "../../gen/quorate/cluster/v1/network_pb.js";
import { NodeResource_State as State, UsageService } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { errorText } from "../api/errors.js";
import { can } from "../state/permissions.js";
import type { NodeProps } from "../state/resources.js";
import { Button, Card, Empty, Loaded, Menu, Notice, useQuery } from "../ui/index.js";
import { Pending, type Target } from "./changes.js";
import { convertToBridge, editInterface } from "./dialogs.js";
import { Interfaces, rowsOf } from "./interfaces.js";
import { PATIENCE, ProcedureNotice, useProcedure } from "./procedure.js";
import { TYPES } from "./settings.js";
import { isUnreachable, Trial, useNetwork } from "./trial.js";

function NoBridge({ node, target }: { node: string; target?: Target }) {
  const create = target && (
    <Button kind="primary" onClick={() => convertToBridge(target)}>
      Create bridge
    </Button>
  );
  return (
    <Notice title={`${node} has no bridge.`} actions={create}>
      VMs can connect out through NAT, but guests need a bridge to be reached. Create one of the same name on every
      node.
    </Notice>
  );
}

function AddMenu({ target }: { target: Target }) {
  const items = ["bridge", "bond", "vlan"].map((type) => ({
    label: TYPES[type] ?? type,
    run: () => editInterface(target, type),
  }));
  return <Menu label="Add interface" icon="plus" items={items} />;
}

/** The view. It keeps its last state while a trial cuts the node off. */
export function NodeNetwork({ node: { name: node, state } }: NodeProps) {
  const query = useNetwork(node);
  const kernel = useQuery(
    (signal) => client(UsageService, node).listNetworkInterfaces({}, { signal, timeoutMs: PATIENCE }),
    [node],
    { every: 5000 },
  );
  const procedure = useProcedure(node, "network-");
  // A change of all nodes reports which of them waits for confirmation.
  const waiting = procedure.events
    .flatMap(({ detail }) => (detail && anyUnpack(detail, NetworkTrialSchema)?.node) || [])
    .at(-1);
  const other = useNetwork(waiting && waiting !== node ? waiting : "");
  const reload = () => {
    for (const one of [query, kernel, procedure]) void one.reload();
  };
  useEffect(reload, [procedure.running?.id, procedure.events.length]);

  const { data: network, error } = query;
  if (state === State.OFFLINE && !network) return <Empty title={`${node} is offline`} icon="node" />;
  const isManaged = network && !network.readOnlyReason;
  const isIdle = !network?.trial && !procedure.running;
  const target = isManaged && isIdle && can(`/nodes/${node}`, "Sys.Modify") ? { node, network, reload } : undefined;
  const rows = rowsOf(kernel.data?.interfaces ?? [], isManaged ? network.interfaces : []);
  const table = <Interfaces node={node} rows={rows} target={target} />;
  return (
    <div class="stack">
      {(procedure.running || isIdle) && <ProcedureNotice {...procedure} />}
      <Trial query={query} />
      <Trial query={other} />
      {isUnreachable(error) && !network?.trial && (
        <Notice tone="warn" title={`${node} does not respond.`}>
          If a trial has cut it off, it undoes the changes within a minute.
        </Notice>
      )}
      {error !== undefined && !isUnreachable(error) && (
        <Notice tone="warn" title="The configuration is unavailable.">
          {errorText(error)}
        </Notice>
      )}
      {network?.readOnlyReason && <Notice title="This network is read-only:">{network.readOnlyReason}</Notice>}
      {kernel.data && isIdle && rows.every(({ type }) => type !== "bridge") && <NoBridge node={node} target={target} />}
      <Card title="Network interfaces" actions={target && <AddMenu target={target} />} flush>
        {rows.length > 0 ? table : <Loaded query={kernel}>{() => table}</Loaded>}
      </Card>
      {network?.diff && <Pending node={node} network={network} reload={reload} editable={Boolean(target)} />}
    </div>
  );
}
