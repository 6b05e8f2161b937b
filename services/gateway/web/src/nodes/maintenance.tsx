// Starting and ending a node's maintenance.
import { MaintenanceService, UnplacedPolicy } from "../../gen/quorate/ha/v1/maintenance_pb.js";
import { client } from "../api/client.js";
import { sentence } from "../api/errors.js";
import { PlanTable, uncheckedText } from "../placement/plan.js";
import { href, navigate } from "../state/router.js";
import { CheckField, count, FormDialog, Loaded, Notice, SelectField, useForm, useQuery } from "../ui/index.js";

interface Props {
  node: string;
  close: () => void;
}

/** The choices for running guests that fit on no other node. */
const UNPLACED = [
  { value: "leave", label: "Leave them running" },
  { value: "shutdown", label: "Shut them down, and start them afterwards" },
];
const POLICIES: Record<string, UnplacedPolicy> = { leave: UnplacedPolicy.LEAVE, shutdown: UnplacedPolicy.SHUTDOWN };

/** Shows the plan, and starts the maintenance. For a node in maintenance, it plans again. */
export function StartMaintenance({ node, close }: Props) {
  const service = client(MaintenanceService);
  const preview = useQuery((signal) => service.enableMaintenance({ node, dryRun: true }, { signal }), [node]);
  const { moves = [], unplaced = [] } = preview.data?.plan ?? {};
  const isRetry = preview.data?.alreadyEnabled;
  const form = useForm({
    initial: { policy: "" },
    validate: ({ policy }) => ({ policy: unplaced.length > 0 && !policy && "Choose what happens to these guests." }),
    async submit({ policy }) {
      try {
        await service.enableMaintenance({ node, unplaced: POLICIES[policy] });
      } catch (error) {
        // The cluster may have changed since the preview.
        await preview.reload();
        throw error;
      }
      navigate(href.node(node, "summary"));
    },
  });
  return (
    <FormDialog
      title={`Maintenance of ${node}`}
      form={form}
      close={close}
      action={isRetry ? "Retry" : "Start maintenance"}
      disabled={preview.loading}
      wide
    >
      <p>The running guests leave {node}, and return when you end the maintenance. The mode lasts across reboots.</p>
      <Loaded query={preview}>
        {({ stopped, unchecked, warnings }) => (
          <>
            {warnings.length > 0 && <Notice tone="warn">{warnings.map(sentence).join(" ")}</Notice>}
            {unplaced.length > 0 && (
              <Notice tone="warn">{count(unplaced.length, "guest fits", "guests fit")} on no other node.</Notice>
            )}
            {unchecked > 0 && <Notice tone="warn">{uncheckedText(unchecked)}</Notice>}
            <PlanTable label="Planned migrations" moves={moves} unplaced={unplaced} migrates />
            {moves.length + unplaced.length === 0 && <Notice tone="good">No guest is running on {node}.</Notice>}
            {stopped.length > 0 && (
              <p class="muted">{count(stopped.length, "stopped guest stays", "stopped guests stay")} on the node.</p>
            )}
            {unplaced.length > 0 && (
              <SelectField form={form} name="policy" label="Guests that fit nowhere" options={UNPLACED} />
            )}
          </>
        )}
      </Loaded>
    </FormDialog>
  );
}

/** Ends the maintenance. */
export function EndMaintenance({ node, close }: Props) {
  const form = useForm({
    initial: { back: true },
    submit: ({ back }) => client(MaintenanceService).disableMaintenance({ node, noReturn: !back }),
  });
  return (
    <FormDialog title={`End maintenance of ${node}?`} form={form} close={close} action="End maintenance">
      <p>{node} takes guests again. Those that were shut down for the maintenance are started.</p>
      <CheckField form={form} name="back" label="Bring its guests back" />
    </FormDialog>
  );
}
