/** The Summary tab of a VM or a container. */
import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { GuestResource_State } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../../api/client.js";
import { sentence } from "../../api/errors.js";
import { GuestCharts } from "../../charts/history.js";
import { describeProtection } from "../../ha/protection.js";
import { HaTrouble } from "../../ha/trouble.js";
import { protectionOf } from "../../ha/verdicts.js";
import { ReplicationCard } from "../../replication/card.js";
import { can } from "../../state/permissions.js";
import { findPool, type GuestProps, guestStatus, isContainer, isRunning } from "../../state/resources.js";
import { href } from "../../state/router.js";
import {
  Button,
  bytes,
  Card,
  count,
  duration,
  ErrorState,
  KeyValues,
  Meter,
  NodeLink,
  Notice,
  percent,
  Status,
  Tag,
  useQuery,
} from "../../ui/index.js";
import { openEditor } from "../config/editor.js";
import { NOTES, TAGS } from "../config/general.js";
import { PendingNotice, type Setting } from "../config/settings.js";
import { blocked, mayChange, type Subject, useConfig } from "../config/store.js";
import { NetworkCard } from "./network.js";
import "./summary.css";

function EditButton({ subject, setting }: { subject?: Subject; setting: Setting }) {
  const { inputs = [], keys, label } = setting;
  if (!subject || !mayChange(subject.guest, keys[0] ?? "")) return null;
  const title = `Edit ${label.toLowerCase()}`;
  const open = () => openEditor(subject, { ...setting, title, inputs });
  return <Button small kind="ghost" icon="edit" label={title} disabled={blocked(subject.guest)} onClick={open} />;
}

function StatusCard({ guest, subject }: GuestProps & { subject?: Subject }) {
  const { tone, text } = guestStatus(guest);
  const { usage, pool, haState } = guest;
  const ha = haState ? describeProtection(protectionOf(guest))[1] : "Not managed";
  const tags = (
    <span class="row">
      {guest.tags.length ? guest.tags.map((name) => <Tag key={name} name={name} />) : <span class="muted">None</span>}
      <EditButton subject={subject} setting={TAGS} />
    </span>
  );
  return (
    <Card title="Status">
      <KeyValues
        items={[
          [
            "State",
            <Status key="state" tone={tone}>
              {text}
            </Status>,
          ],
          ["Node", <NodeLink key="node" name={guest.node} />],
          usage && ["Uptime", duration(Number(usage.uptimeSeconds) * 1000)],
          !guest.template && [
            "High availability",
            haState && can("/", "Sys.Audit") ? (
              <a key="ha" href={href.cluster("ha")}>
                {ha}
              </a>
            ) : (
              ha
            ),
          ],
          guest.lock && ["Lock", guest.lock],
          pool && [
            "Pool",
            findPool(pool) ? (
              <a key="pool" href={href.pool(pool)}>
                {pool}
              </a>
            ) : (
              pool
            ),
          ],
          ["Tags", tags],
        ]}
      />
    </Card>
  );
}

function UsageCard({ guest }: GuestProps) {
  const { usage, cpus, memoryBytes, diskBytes } = guest;
  const disk = isContainer(guest) ? "Root disk" : "Boot disk";
  const diskSize = [disk, diskBytes ? bytes(diskBytes) : "None"] as const;
  if (!usage) {
    return (
      <Card title="Resources">
        <KeyValues items={[["Processors", count(cpus, "CPU")], ["Memory", bytes(memoryBytes)], diskSize]} />
      </Card>
    );
  }
  // A VM's figure is the memory that QEMU holds on the node, which is usually all of it and no cause for alarm.
  const meter = (label: string, used: bigint, total: bigint) => (
    <Meter
      neutral={!isContainer(guest)}
      label={label}
      value={Number(used) / Number(total)}
      text={`${bytes(used)} of ${bytes(total)}`}
    />
  );
  return (
    <Card title="Resources">
      <div class="summary-parts">
        <Meter label="CPU" value={usage.cpu} text={`${percent(usage.cpu)} of ${count(cpus, "CPU")}`} />
        {meter("Memory", usage.memoryUsedBytes, memoryBytes)}
        {isContainer(guest) ? meter(disk, usage.diskUsedBytes, diskBytes) : <KeyValues items={[diskSize]} />}
      </div>
    </Card>
  );
}

/** Why the guest's last process ended, if that was unexpected. */
function Failure({ guest }: GuestProps) {
  const { vmid, node } = guest;
  const { data } = useQuery((signal) => client(GuestService).getStatus({ vmid }, { signal }), [vmid, node]);
  const failure = data?.status?.failure;
  return failure ? (
    <Notice tone="bad" title="The guest stopped unexpectedly.">
      {sentence(failure)}
    </Notice>
  ) : null;
}

/** State, usage, addresses, notes and graphs. */
export function GuestSummary({ guest }: GuestProps) {
  const config = useConfig(guest);
  const isUnknown = guest.state === GuestResource_State.UNSPECIFIED;
  const subject = config.data && { guest, state: config.data, reload: config.reload };
  const notes = config.data?.next.get("description")?.trim();
  return (
    <div class="stack">
      {isUnknown ? (
        <Notice tone="warn" title={`Node ${guest.node} does not report.`}>
          The state of this guest is unknown.
        </Notice>
      ) : (
        config.error !== undefined && <ErrorState error={config.error} retry={config.reload} />
      )}
      <HaTrouble guest={guest} />
      {!isUnknown && !isRunning(guest) && !guest.template && <Failure guest={guest} />}
      {subject && (
        <PendingNotice subject={subject}>
          <Button small href={href.guest(guest.vmid, "hardware")}>
            Review
          </Button>
        </PendingNotice>
      )}
      <div class="summary-cards">
        <StatusCard guest={guest} subject={subject} />
        <UsageCard guest={guest} />
        <ReplicationCard guest={guest} />
        {subject && <NetworkCard subject={subject} />}
        {subject && (
          <Card title="Notes" actions={<EditButton subject={subject} setting={NOTES} />}>
            {notes ? <p class="summary-notes">{notes}</p> : <p class="muted">No notes.</p>}
          </Card>
        )}
      </div>
      {!guest.template && !isUnknown && <GuestCharts vmid={guest.vmid} node={guest.node} />}
    </div>
  );
}
