// The options of a bulk action, and its result for each guest.
import { useEffect } from "preact/hooks";

import type { GuestResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { findGuest, guestLabel, onlineNodes } from "../../state/resources.js";
import {
  Button,
  Dialog,
  FieldRow,
  FormDialog,
  Meter,
  SelectField,
  Status,
  Table,
  TextField,
  count,
  openDialog,
  useForm,
} from "../../ui/index.js";
import { BackupFields, backupDefaults, backupStorages } from "../backups/options.js";
import "./actions.css";
import { type BulkRun, type Outcome, skipReason, splitTags, startBulk } from "./bulk-run.js";
import { BULK, type BulkKind } from "./bulk.js";
import { EjectOffer } from "./eject.js";
import { useBulkPreflight } from "./preflight.js";

const NOTES: Partial<Record<BulkKind, string>> = {
  start: "The guests start in their startup order, with its delays. Those without an order come last.",
  shutdown:
    "The guests shut down in their reverse startup order, and each has three minutes. HA keeps its guests stopped until you start them again.",
  stop: "The guests are powered off without a shutdown. Data that they have not written to disk is lost.",
  migrate:
    "Running VMs are migrated live, and running containers are restarted. Local disks are copied to the storage of the same name.",
};
/** Past this many guests, rows are one line high and only the visible ones are rendered. */
const WRAPPED_MAX = 200;

function Outcomes({ guests, outcome }: { guests: GuestResource[]; outcome: (guest: GuestResource) => Outcome }) {
  const status = (guest: GuestResource) => {
    const { tone, text } = outcome(guest);
    return <Status tone={tone}>{text}</Status>;
  };
  const nodeOf = (guest: GuestResource) => (findGuest(guest.vmid) ?? guest).node;
  const columns = [
    { title: "Guest", cell: guestLabel, width: 180 },
    { title: "Node", cell: nodeOf, width: 100, optional: true as const },
    { title: "Status", cell: status },
  ];
  return (
    <div class="bulk-outcomes">
      <Table
        label="Selected guests"
        rows={guests}
        rowKey={(guest) => guest.vmid}
        columns={columns}
        wrap={guests.length <= WRAPPED_MAX}
      />
    </div>
  );
}

function Results({
  title,
  guests,
  run,
  close,
}: {
  title: string;
  guests: GuestResource[];
  run: BulkRun;
  close: () => void;
}) {
  void run.revision.value;
  const all = [...run.outcomes.values()];
  const [done = 0, failed = 0, skipped = 0] = ["good", "bad", "off"].map(
    (tone) => all.filter((outcome) => outcome.tone === tone).length,
  );
  const ended = done + failed + skipped;
  const isRunning = ended < guests.length;
  const failures = () => [...run.outcomes.values()].some(({ tone }) => tone === "bad");
  // Failures that happen after the dialog was closed must not go unseen.
  useEffect(
    () => () => {
      const isUnfinished =
        run.outcomes.size < guests.length || [...run.outcomes.values()].some(({ tone }) => tone === "busy");
      if (isUnfinished)
        void run.done.then(
          () => failures() && openDialog((close) => <Results title={title} guests={guests} run={run} close={close} />),
        );
    },
    [],
  );
  const footer = (
    <>
      {all.length < guests.length && <Button onClick={() => run.stop.abort()}>Skip the waiting guests</Button>}
      <Button kind="primary" onClick={close}>
        {isRunning ? "Continue in the background" : "Close"}
      </Button>
    </>
  );
  return (
    <Dialog title={title} close={close} wide footer={footer}>
      <div class="stack">
        <p role="status">
          {done} done, {failed} failed, {skipped} skipped
          {isRunning && `, ${guests.length - ended} to go. Keep this page open until all have begun`}.
        </p>
        {isRunning && <Meter label="Progress" value={ended / guests.length} />}
        <Outcomes guests={guests} outcome={({ vmid }) => run.outcomes.get(vmid) ?? { tone: "off", text: "Waiting" }} />
      </div>
    </Dialog>
  );
}

/** Shows which guests an action applies to, asks for its options, and then shows its results. */
export function BulkDialog({
  kind,
  guests,
  onStart,
  close,
}: {
  kind: BulkKind;
  guests: GuestResource[];
  onStart: () => void;
  close: () => void;
}) {
  const { label } = BULK[kind];
  const title = `${label} ${count(guests.length, "guest")}`;
  const nodes = [...new Set(guests.map((guest) => guest.node))];
  const storages = backupStorages(nodes);
  const target = onlineNodes.value.find((node) => !nodes.includes(node)) ?? onlineNodes.value[0] ?? "";
  const form = useForm({
    initial: { ...backupDefaults(storages), target, add: "", remove: "" },
    validate: ({ add, remove }) => ({
      add:
        kind === "tag" &&
        (splitTags(add).some((tag) => !/^\w[\w+.-]*$/.test(tag))
          ? "A tag has letters, digits, '_', '-', '+' and '.'."
          : !splitTags(`${add} ${remove}`).length && "Enter a tag to add or remove."),
    }),
    submit: async (values) => {
      const run = startBulk(kind, guests, values);
      onStart();
      openDialog((close) => <Results title={title} guests={guests} run={run} close={close} />);
    },
  });
  const checked = kind === "migrate" ? guests.filter((guest) => !skipReason(kind, guest, form.values)) : [];
  const { obstacles, repeat } = useBulkPreflight(checked, form.values.target);
  const obstructed = checked
    .map((guest) => ({ guest, obstacles: obstacles.get(guest.vmid) ?? [] }))
    .filter(({ obstacles }) => obstacles.length > 0);
  const outcome = (guest: GuestResource): Outcome => {
    const reason = skipReason(kind, guest, form.values);
    if (reason) return { tone: "off", text: `Will be skipped. ${reason}` };
    const found = kind === "migrate" ? obstacles.get(guest.vmid) : [];
    if (!found) return { tone: "busy", text: "Checking" };
    return found.length ? { tone: "bad", text: `Will fail. ${found.join(" ")}` } : { tone: "good", text: "Included" };
  };
  const isEmpty = guests.every((guest) => skipReason(kind, guest, form.values));
  return (
    <FormDialog
      title={title}
      form={form}
      close={close}
      action={label}
      danger={kind === "stop"}
      disabled={isEmpty && "All selected guests would be skipped."}
      wide
    >
      {NOTES[kind] && <p>{NOTES[kind]}</p>}
      {kind === "migrate" && <SelectField form={form} name="target" label="Target node" options={onlineNodes.value} />}
      {kind === "backup" && <BackupFields form={form} storages={storages} />}
      {kind === "tag" && (
        <FieldRow>
          <TextField form={form} name="add" label="Add tags" hint="Separate tags with spaces." autoFocus />
          <TextField
            form={form}
            name="remove"
            label="Remove tags"
            suggestions={[...new Set(guests.flatMap((guest) => guest.tags))]}
          />
        </FieldRow>
      )}
      {checked.every(({ vmid }) => obstacles.has(vmid)) && <EjectOffer obstructed={obstructed} ejected={repeat} />}
      <Outcomes guests={guests} outcome={outcome} />
    </FormDialog>
  );
}
