// The snapshot tree of a guest.
import { GuestService, type Snapshot } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { client, guestClient } from "../../api/client.js";
import { canGuest } from "../../state/permissions.js";
import { guestFile, type GuestProps, isManaged } from "../../state/resources.js";
import { startTask } from "../../tasks/start.js";
import {
  Badge,
  Button,
  Card,
  type Column,
  Empty,
  Icon,
  Loaded,
  Table,
  Time,
  confirm,
  openDialog,
  useQuery,
} from "../../ui/index.js";
import { GUEST_ERRORS, idOf, titleOf, unchangeable } from "../actions/rules.js";
import { RollbackDialog, SnapshotDialog } from "./dialogs.js";
import "./snapshots.css";
import { type TreeRow, snapshotTree } from "./tree.js";

/** Deeper branches are not indented any further. */
const DEPTH_MAX = 8;

/** Lists, takes, rolls back and deletes snapshots. */
export function GuestSnapshots({ guest }: GuestProps) {
  const query = useQuery(
    (signal) => client(GuestService).listSnapshots(idOf(guest), { signal }),
    [guest.vmid, guest.node],
    { watch: guestFile(guest) },
  );
  const mayChange = canGuest(guest, "VM.Snapshot");
  const mayRollBack = mayChange || canGuest(guest, "VM.Snapshot.Rollback");
  const disabled = guest.template ? "The disks of a template cannot change." : unchangeable(guest);
  const remove = ({ name }: Snapshot) => {
    const title = `Delete snapshot ${name} of ${titleOf(guest)}`;
    const run = () =>
      startTask(
        title,
        (options) => guestClient(GuestService, guest).deleteSnapshot({ ...idOf(guest), name }, options),
        { errors: GUEST_ERRORS },
      );
    confirm({
      title: `${title}?`,
      body: "The guest's current state and its other snapshots do not change.",
      action: "Delete",
      danger: true,
      errors: GUEST_ERRORS,
      run,
    });
  };
  const actions = (snapshot: Snapshot) => (
    <span class="snapshot-actions">
      {mayRollBack && (
        <Button
          small
          icon="undo"
          disabled={
            disabled ||
            (snapshot.withMemory &&
              isManaged(guest) &&
              "HA cannot resume a VM from saved RAM. Remove the VM from HA first.")
          }
          onClick={() => void openDialog((close) => <RollbackDialog guest={guest} snapshot={snapshot} close={close} />)}
        >
          Roll back<span class="sr-only"> to {snapshot.name}</span>
        </Button>
      )}
      {mayChange && (
        <Button
          small
          kind="ghost"
          icon="trash"
          label={`Delete snapshot ${snapshot.name}`}
          disabled={disabled}
          onClick={() => remove(snapshot)}
        />
      )}
    </span>
  );
  const name = ({ snapshot, depth, isBranch }: TreeRow<Snapshot>) => (
    <span class="snapshot-name" style={{ paddingLeft: `${(Math.min(depth, DEPTH_MAX) - Number(isBranch)) * 24}px` }}>
      {isBranch && <span class="snapshot-branch" />}
      <Icon name={snapshot ? "snapshot" : "play"} />
      {snapshot?.name ?? <strong>Current state</strong>}
      {snapshot?.withMemory && <Badge>RAM</Badge>}
    </span>
  );
  const columns = (currentParent: string): Column<TreeRow<Snapshot>>[] => [
    { title: "Snapshot", cell: name },
    {
      title: "Based on",
      cell: ({ snapshot }) => <span class="muted">{snapshot?.parent ?? currentParent}</span>,
      optional: true,
    },
    {
      title: "Taken",
      cell: ({ snapshot }) => snapshot && <Time ms={Number(snapshot.time) * 1000} />,
      width: 170,
      optional: true,
    },
    {
      title: "Description",
      cell: ({ snapshot }) => <span class="snapshot-description">{snapshot?.description}</span>,
      optional: true,
    },
    {
      title: "Actions",
      hideTitle: true,
      cell: ({ snapshot }) => snapshot && actions(snapshot),
      width: 170,
      align: "right",
    },
  ];
  const take = mayChange && (
    <Button
      kind="primary"
      icon="snapshot"
      disabled={disabled}
      onClick={() => void openDialog((close) => <SnapshotDialog guest={guest} close={close} />)}
    >
      Take snapshot
    </Button>
  );
  return (
    <Card title="Snapshots" actions={take} flush>
      <Loaded query={query}>
        {({ snapshots, currentParent }) =>
          snapshots.length ? (
            <Table
              label="Snapshots"
              rows={snapshotTree(snapshots, currentParent)}
              rowKey={({ snapshot }) => snapshot?.name ?? ""}
              columns={columns(currentParent)}
              wrap
            />
          ) : (
            <Empty title="No snapshots" icon="snapshot">
              Take one before a risky change, and roll back if it goes wrong. A snapshot is stored with the disks, so it
              does not replace a backup.
            </Empty>
          )
        }
      </Loaded>
    </Card>
  );
}
