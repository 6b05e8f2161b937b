// Migrating one guest: the choice of a target, then the progress.
import { useEffect, useRef, useState } from "preact/hooks";

import { GuestService } from "../../../gen/quorate/guest/v1/guest_pb.js";
import { MigrationService } from "../../../gen/quorate/migration/v1/migration_pb.js";
import { PlacementService, ExplainGuestRequest_Scenario as Scenario } from "../../../gen/quorate/ha/v1/placement_pb.js";
import type { GuestResource, NodeResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { client, guestClient } from "../../api/client.js";
import { sentence } from "../../api/errors.js";
import { can } from "../../state/permissions.js";
import {
  findGuest,
  inMaintenance,
  isContainer,
  isManaged,
  isRunning,
  nodes,
  onlineNodes,
} from "../../state/resources.js";
import { TaskLog } from "../../tasks/log.js";
import { startTask } from "../../tasks/start.js";
import { tasks } from "../../tasks/store.js";
import {
  Badge,
  Button,
  Dialog,
  FormDialog,
  Notice,
  SelectField,
  Status,
  bytes,
  list,
  percent,
  useForm,
  useQuery,
} from "../../ui/index.js";
import "./actions.css";
import { storageOption, writableStorages } from "./choices.js";
import { EjectOffer } from "./eject.js";
import type { GuestDialogProps } from "./menu.js";
import { migration, usePreflight } from "./preflight.js";
import { GUEST_ERRORS, idOf, migrationOf, titleOf } from "./rules.js";

const freeMemory = ({ usage }: NodeResource) => Number(usage ? usage.memoryBytes - usage.memoryUsedBytes : 0);

function explain(guest: GuestResource): string {
  if (!isRunning(guest)) return `The guest is stopped, and moves from ${guest.node} without being started.`;
  if (isContainer(guest))
    return `A container cannot be migrated live. It is shut down on ${guest.node} and started again on the target.`;
  return `Live migration from ${guest.node}: the VM keeps running, apart from a brief pause.`;
}

function Progress({ guest, upid, close }: GuestDialogProps & { upid: string | undefined }) {
  return (
    <Dialog title={`Migrate ${titleOf(guest)}`} close={close} wide footer={<Button onClick={close}>Close</Button>}>
      <div class="stack">
        {upid && <TaskLog upid={upid} />}
        <p class="muted">
          {upid ? "A running migration continues if you close this dialog." : "The migration has ended."}
        </p>
      </div>
    </Dialog>
  );
}

/** The progress of the migration that is under way. */
export function RunningMigration({ guest, close }: GuestDialogProps) {
  const [upid] = useState(() => migrationOf(guest, tasks.value)?.upid);
  return <Progress guest={guest} upid={upid} close={close} />;
}

/** Offers the other nodes with the result of their preflight checks. */
export function MigrateDialog({ guest: opened, close }: GuestDialogProps) {
  const guest = findGuest(opened.vmid) ?? opened;
  const [started, setStarted] = useState<{ upid: string; done: Promise<boolean> }>();
  // Ranked once, so that the rows do not move while the user chooses.
  const [ranked] = useState(() =>
    [...nodes.value].sort(
      (a, b) => Number(inMaintenance(a)) - Number(inMaintenance(b)) || freeMemory(b) - freeMemory(a),
    ),
  );
  const others = ranked.filter(({ name }) => name !== guest.node);
  const targets = others.map(({ name }) => name).filter((name) => onlineNodes.value.includes(name));
  const mobility = useQuery((signal) => client(GuestService).getMobility(idOf(guest), { signal }), [guest.vmid]).data;
  const disks = mobility?.localVolumes.filter(({ cdrom }) => !cdrom) ?? [];
  const form = useForm({
    initial: { target: targets[0] ?? "", storage: "" },
    errors: GUEST_ERRORS,
    submit: async ({ target, storage }) => {
      const title = `Migrate ${titleOf(guest)} to ${target}`;
      const task = await startTask(
          title,
          (options) => guestClient(MigrationService, guest).migrate(migration(guest, target, storage), options),
          { errors: GUEST_ERRORS },
        );
      if (!task.upid) return;
      setStarted(task);
      return false;
    },
  });
  const { target, storage } = form.values;
  // The dialog also works without the planner's verdicts.
  const { data: advice, reload: askAgain } = useQuery(
    (signal) => client(PlacementService).explainGuest({ vmid: guest.vmid, scenario: Scenario.DRAIN }, { signal }),
    [guest.vmid, guest.node],
    { enabled: can("/", "Sys.Audit") && !started },
  );
  const hasChosen = useRef(false);
  useEffect(() => {
    if (advice && targets.includes(advice.chosen) && !hasChosen.current && !form.busy)
      form.patch({ target: advice.chosen, storage: "" });
  }, [advice]);
  const preflight = usePreflight(guest, targets, target, storage, !form.busy && !started);
  useEffect(() => {
    let isOpen = true;
    void started?.done.then((succeeded) => succeeded && isOpen && close());
    return () => {
      isOpen = false;
    };
  }, [started]);
  if (started) return <Progress guest={guest} upid={started.upid} close={close} />;

  const adviceOn = (name: string) => advice?.nodes.find(({ node }) => node === name);
  // The planner judges a stopped guest as if it were to run.
  const obstaclesOn = (name: string) => {
    const found = preflight.obstacles(name);
    const objections = (isRunning(guest) && found?.length === 0 && adviceOn(name)?.objections) || [];
    return found?.concat(
      objections.flatMap(({ blocksMigration, message }) => (blocksMigration ? sentence(message) : [])),
    );
  };
  const remark = (name: string) => {
    const found = targets.includes(name) && adviceOn(name);
    return (
      found && <p class={found.objections.length ? "migrate-objection" : "migrate-remark"}>{sentence(found.summary)}</p>
    );
  };
  const verdict = (name: string) => {
    const obstacles = obstaclesOn(name);
    if (!targets.includes(name)) return <Status tone="off">Offline</Status>;
    if (obstacles?.length) return <Status tone="bad">Not possible</Status>;
    if (obstacles)
      return adviceOn(name)?.objections.length ? (
        <Status tone="warn">Not advised</Status>
      ) : (
        <Status tone="good">Ready</Status>
      );
    return preflight.isQueued(name) ? (
      <Status tone="busy">Checking</Status>
    ) : (
      <Status tone="off">Select to check</Status>
    );
  };
  const checkAgain = () => {
    preflight.repeat();
    void askAgain();
  };
  const obstacles = obstaclesOn(target) ?? [];
  const blocked = targets.includes(target)
    ? obstacles.length > 0 && "The preflight checks failed for this node."
    : "Select an online node.";
  const storages = writableStorages(target, isContainer(guest) ? "rootdir" : "images").map(storageOption);
  const diskList = list(disks.map((disk) => (disk.bytes ? `${disk.key} (${bytes(Number(disk.bytes))})` : disk.key)));
  return (
    <FormDialog title={`Migrate ${titleOf(guest)}`} form={form} close={close} action="Migrate" disabled={blocked}>
      <p>{explain(guest)}</p>
      <fieldset class="migrate-targets">
        <legend>Target node</legend>
        {others.map((node) => (
          <div key={node.name} class="migrate-target">
            <label>
              <input
                type="radio"
                name="target"
                value={node.name}
                checked={node.name === target}
                disabled={!targets.includes(node.name)}
                onClick={() => {
                  hasChosen.current = true;
                }}
                onChange={() => form.patch({ target: node.name, storage: "" })}
              />
              <strong>{node.name}</strong>
              {node.name === advice?.chosen && !obstaclesOn(node.name)?.length && (
                <Badge tone="good">Recommended</Badge>
              )}
              <span class="muted">
                {inMaintenance(node)
                  ? "In maintenance"
                  : node.usage && `${bytes(freeMemory(node))} free, CPU ${percent(node.usage.cpu)}`}
              </span>
              <span aria-live="polite">{verdict(node.name)}</span>
            </label>
            {obstaclesOn(node.name)?.map((obstacle) => (
              <p key={obstacle}>{obstacle}</p>
            ))}
            {!obstaclesOn(node.name)?.length && remark(node.name)}
          </div>
        ))}
      </fieldset>
      {obstacles.length > 0 && <EjectOffer obstructed={[{ guest, obstacles }]} ejected={checkAgain} />}
      {targets.some((name) => obstaclesOn(name)?.length) && (
        <div>
          <Button small icon="refresh" onClick={checkAgain}>
            Check again
          </Button>
        </div>
      )}
      {disks.length > 0 && !isManaged(guest) && (
        <SelectField
          form={form}
          name="storage"
          label="Target storage"
          options={[{ value: "", label: "Same as on the source" }, ...storages]}
          hint={`Local disks are copied: ${diskList}.`}
        />
      )}
      {disks.length > 0 && isManaged(guest) && <Notice>Local disks are copied: {diskList}.</Notice>}
    </FormDialog>
  );
}
