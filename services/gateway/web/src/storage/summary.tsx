// A storage on one node: its space, definition and history.
import { StorageConfigService } from "../../gen/quorate/guest/v1/storage_pb.js";
import { StorageResource_State as State } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { StorageCharts } from "../charts/history.js";
import { readOnly } from "../state/quorum.js";
import { onlineNodes, type StorageProps, storageStatus, storages } from "../state/resources.js";
import { href } from "../state/router.js";
import { Button, bytes, Card, KeyValues, Loaded, Meter, Notice, percent, Status, useQuery } from "../ui/index.js";
import { editStorage, mayConfigure, settingsOf, useStorageConfig } from "./settings.js";
import { contentText, usedShare } from "./space.js";

const LABELS: Record<string, string> = {
  path: "Path",
  server: "Server",
  export: "Export",
  share: "Share",
  vgname: "Volume group",
  thinpool: "Thin pool",
  pool: "Pool",
  format: "Format of new disks",
  "prune-backups": "Backup retention",
  "check-schedule": "Check of the backups",
  bwlimit: "Bandwidth (KiB/s)",
  nodes: "Restricted to",
  comment: "Comment",
};

/** Why a storage cannot be used on its node; nothing if it can. */
export function Unavailable({ storage: { node, name, state } }: StorageProps) {
  const enabled = state === State.UNAVAILABLE;
  const { data } = useQuery(
    (signal) => client(StorageConfigService, node).getStorageStatus({}, { signal }),
    [node, name],
    { enabled, every: 10_000 },
  );
  if (state === State.AVAILABLE) return null;
  const problem = data?.nodes[0]?.storages.find((storage) => storage.name === name)?.problem;
  const cause = enabled
    ? problem && sentence(problem)
    : onlineNodes.value.includes(node)
      ? "The node has not reported on it yet."
      : "The node is offline.";
  return (
    <Notice tone={enabled ? "bad" : "warn"} title={`${name} is not available on ${node}.`}>
      {cause}
    </Notice>
  );
}

/** The view. */
export function StorageSummary({ storage }: StorageProps) {
  const { name, node, usedBytes, totalBytes } = storage;
  const config = useStorageConfig();
  const instances = storages.value
    .filter((other) => other.name === name)
    .map((other) => (
      <Status key={other.node} tone={storageStatus(other).tone}>
        <a href={href.storage(other.node, name)} aria-label={`${name} on ${other.node}: ${storageStatus(other).text}`}>
          {other.node}
        </a>
      </Status>
    ));
  const edit = mayConfigure() && (
    <Button small icon="edit" disabled={readOnly.value} onClick={() => editStorage(name)}>
      Edit
    </Button>
  );
  return (
    <div class="stack">
      <Unavailable storage={storage} />
      <div class="grid">
        <Card title="Usage">
          <div class="stack">
            {totalBytes > 0n && (
              <Meter
                label="Used"
                value={usedShare(storage)}
                text={`${bytes(usedBytes)} of ${bytes(totalBytes)} (${percent(usedShare(storage))})`}
              />
            )}
            <KeyValues
              items={[
                totalBytes > 0n && ["Free", bytes(totalBytes - usedBytes)],
                [
                  "Shared",
                  storage.shared ? "Yes: all nodes see the same volumes" : "No: each node has its own volumes",
                ],
                [
                  "Nodes",
                  <div key="nodes" class="row">
                    {instances}
                  </div>,
                ],
              ]}
            />
          </div>
        </Card>
        <Card title="Settings" actions={edit}>
          <Loaded query={config}>
            {({ storages: definitions }) => {
              const definition = definitions.find((one) => one.name === name);
              const shown = [...(definition ? settingsOf(definition) : [])].flatMap(
                ([key, value]): [string, string][] => (LABELS[key] ? [[LABELS[key], value]] : []),
              );
              return (
                <KeyValues items={[["Type", storage.type], ["Content", contentText(storage.content)], ...shown]} />
              );
            }}
          </Loaded>
        </Card>
      </div>
      {onlineNodes.value.includes(node) && <StorageCharts node={node} storage={name} />}
    </div>
  );
}
