// The cluster's Update tab. It is one chunk, so it keeps working when the update replaces the UI's files.
import { useRef, useState } from "preact/hooks";

import {
  type GetRollingUpdateResponse,
  type RollingUpdate,
  RollingUpdateState as State,
  UpdateStep as Step,
  UpdateService,
} from "../../gen/quorate/cluster/v1/update_pb.js";
import { ContinueThere, servesPage, useAddress } from "../address/address.js";
import { client } from "../api/client.js";
import { isSilent, sentence } from "../api/errors.js";
import { maySeePlans } from "../placement/plan.js";
import { silentSince } from "../state/connection.js";
import { readOnly } from "../state/quorum.js";
import { session } from "../state/session.js";
import { showTask } from "../tasks/log.js";
import {
  Button,
  Card,
  confirm,
  count,
  Empty,
  ErrorState,
  Loading,
  Meter,
  millis,
  Notice,
  openDialog,
  Status,
  type Tone,
  useQuery,
  when,
} from "../ui/index.js";
import { NodeProgress, UpdateLog } from "./progress.js";
import { mayUpdate, StartDialog } from "./start.js";

const STATES: Record<State, [Tone, string]> = {
  [State.UNSPECIFIED]: ["off", "Unknown"],
  [State.RUNNING]: ["busy", "Running"],
  [State.PAUSING]: ["busy", "Pausing after this step"],
  [State.PAUSED]: ["warn", "Paused"],
  [State.CANCELLING]: ["busy", "Cancelling: the current node returns to service"],
  [State.FAILED]: ["bad", "Failed"],
  [State.CANCELLED]: ["off", "Cancelled"],
  [State.SUCCEEDED]: ["good", "Finished"],
};

const isOpen = (update?: RollingUpdate) =>
  update !== undefined && update.state !== State.SUCCEEDED && update.state !== State.CANCELLED;

function Controls({ update: { state }, reload }: { update: RollingUpdate; reload: () => unknown }) {
  const service = client(UpdateService);
  const disabled = readOnly.value;
  const cancel = () =>
    confirm({
      title: "Cancel the rolling update?",
      body:
        state === State.FAILED
          ? "The update ends now, and leaves the failed node as it is. If that node is in maintenance, end it when the node is repaired."
          : "A running command or reboot finishes first, and the node's guests are brought back. The remaining nodes are not updated.",
      action: "Cancel update",
      danger: true,
      run: () => service.cancelRollingUpdate({}).then(reload),
    });
  return (
    <>
      {state === State.RUNNING && (
        <Button icon="pause" disabled={disabled} onClick={() => service.pauseRollingUpdate({}).then(reload)}>
          Pause
        </Button>
      )}
      {(state === State.PAUSING || state === State.PAUSED || state === State.FAILED) && (
        <Button
          kind="primary"
          icon="play"
          disabled={disabled}
          onClick={() => service.resumeRollingUpdate({}).then(reload)}
        >
          {state === State.FAILED ? "Retry and resume" : "Resume"}
        </Button>
      )}
      {state !== State.CANCELLING && (
        <Button disabled={disabled} onClick={cancel}>
          Cancel update
        </Button>
      )}
    </>
  );
}

/** What a reboot of the node that serves the page means for the page. */
function OwnNode({ update }: { update: RollingUpdate }) {
  const node = session.value?.node;
  const status = useAddress().data;
  const own = update.nodes.find(({ name }) => name === node);
  if (silentSince.value)
    return <Notice>The update does not depend on this page. Its progress appears again when a node responds.</Notice>;
  if (!own || own.step > Step.REBOOT || !status || (status.address && servesPage(status.address))) return null;
  return (
    <Notice actions={<ContinueThere status={status} />}>
      {node} serves this page. If it reboots, the page reconnects by itself.
    </Notice>
  );
}

function Summary({ update }: { update: RollingUpdate }) {
  const { state, nodes, user, startTime, waitingFor, failure } = update;
  const [tone, text] = STATES[state] ?? STATES[State.UNSPECIFIED];
  const done = nodes.filter(({ step }) => step === Step.DONE).length;
  return (
    <>
      <p role="status">
        <Status tone={tone}>{text}.</Status>{" "}
        <span class="muted">
          Started by {user} at {when(millis(startTime))}.
          {update.options?.package && ` Package: ${update.options.package.name}.`}
        </span>
      </p>
      {state === State.FAILED && (
        <Notice tone="bad">
          {sentence(failure)} Fix the cause and retry the step, or cancel the update to leave the node as it is.
        </Notice>
      )}
      {isOpen(update) && (
        <Meter
          progress
          label="Updated"
          value={done / nodes.length}
          text={`${done} of ${count(nodes.length, "node")}`}
        />
      )}
      {tone === "busy" && waitingFor && <p class="muted">Waiting: {waitingFor}.</p>}

      <NodeProgress update={update} />

      {isOpen(update) && <OwnNode update={update} />}
    </>
  );
}

/** The most log lines that the page keeps; the task's log has all. */
const LINES_MAX = 1000;

/** The update and its log, of which only the lines after those in `known` are transferred. */
async function fetchUpdate(
  known: GetRollingUpdateResponse | undefined,
  signal: AbortSignal,
): Promise<GetRollingUpdateResponse> {
  const logAfter = known?.log[known.log.length - 1]?.sequence;
  // A node that reboots may never answer.
  const response = await client(UpdateService).getRollingUpdate({ logAfter }, { signal, timeoutMs: 10_000 });
  if (!known) return response;
  if (response.update?.id !== known.update?.id) return fetchUpdate(undefined, signal);
  return { ...response, log: [...known.log, ...response.log].slice(-LINES_MAX) };
}

/** The current or last update, and the button that starts one. */
export function Update() {
  const [every, setEvery] = useState(5000);
  const last = useRef<GetRollingUpdateResponse | undefined>(undefined);
  const { data, error, reload } = useQuery(
    async (signal) => {
      last.current = await fetchUpdate(last.current, signal);
      setEvery(isOpen(last.current.update) ? 1000 : 5000);
      return last.current;
    },
    [],
    { every },
  );
  const update = data?.update;
  const start = data && maySeePlans() && (
    <Button
      kind="primary"
      icon="refresh"
      disabled={readOnly.value}
      onClick={() => void openDialog((close) => <StartDialog started={reload} close={close} />)}
    >
      Plan an update
    </Button>
  );
  const actions = update && isOpen(update) ? mayUpdate() && <Controls update={update} reload={reload} /> : start;
  const taskLog = update?.upid && (
    <Button small icon="list" onClick={() => showTask(update.upid)}>
      Task log
    </Button>
  );
  return (
    <div class="stack">
      {/* The banner reports a node that does not respond. */}
      {error !== undefined && !(data && isSilent(error)) && <ErrorState error={error} retry={reload} />}
      <Card title="Rolling update" actions={actions}>
        {update ? (
          <Summary update={update} />
        ) : data ? (
          <Empty title="No update has run yet" icon="refresh">
            One node at a time is drained, installs its updates, reboots if needed, and gets its guests back.
          </Empty>
        ) : (
          error === undefined && <Loading />
        )}
      </Card>
      {update && (
        <Card title="Log" actions={taskLog}>
          <UpdateLog lines={data.log} />
        </Card>
      )}
    </div>
  );
}
