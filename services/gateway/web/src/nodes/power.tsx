// Reboots or shuts down a node, after a check of the effect on quorum.
import { PowerAction, PowerService } from "../../gen/quorate/cluster/v1/host_pb.js";
import { client } from "../api/client.js";
import { errorText, sentence } from "../api/errors.js";
import { CheckField, FormDialog, Loading, Notice, toast, useForm, useQuery } from "../ui/index.js";

/** The dialog. */
export function PowerDialog({ node, reboot, close }: { node: string; reboot: boolean; close: () => void }) {
  const action = reboot ? PowerAction.REBOOT : PowerAction.SHUTDOWN;
  const verb = reboot ? "Reboot" : "Shut down";
  const service = client(PowerService, node);
  const check = useQuery((signal) => service.setNodePower({ action, force: true, dryRun: true }, { signal }), [node], {
    every: 2000,
  });
  const warning = check.data?.quorumWarning;
  const form = useForm({
    initial: { force: false },
    validate: ({ force }) => ({ force: Boolean(warning) && !force && "Confirm the loss of quorum." }),
    async submit({ force }) {
      await service.setNodePower({ action, force }, { timeoutMs: 90_000 });
      toast(`${node} is ${reboot ? "rebooting" : "shutting down"}.`);
    },
  });
  return (
    <FormDialog title={`${verb} ${node}?`} form={form} close={close} action={verb} danger disabled={!check.data}>
      <p>Its guests are shut down, and HA guests follow the shutdown policy. Maintenance mode moves them away first.</p>
      {check.error ? <Notice tone="bad">{errorText(check.error)}</Notice> : !check.data && <Loading />}
      {warning && (
        <>
          <Notice tone="warn" title={sentence(warning)}>
            Without quorum, the other nodes are read-only and their HA guests stop running.
          </Notice>
          <CheckField form={form} name="force" label="Accept the loss of quorum" />
        </>
      )}
    </FormDialog>
  );
}
