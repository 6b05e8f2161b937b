// Why a console is not connected, and what the user can do.
import type { ComponentChildren } from "preact";

import { GuestService } from "../../gen/quorate/guest/v1/guest_pb.js";
import { GuestResource_State } from "../../gen/quorate/usage/v1/usage_pb.js";
import { guestClient } from "../api/client.js";
import { type ErrorTexts, errorText } from "../api/errors.js";
import { failsOver } from "../ha/protection.js";
import { protectionOf } from "../ha/verdicts.js";
import { canGuest } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { guestKind, type GuestProps, isContainer } from "../state/resources.js";
import { runTask } from "../tasks/start.js";
import { Button } from "../ui/index.js";
import type { LinkState } from "./link.js";

const textsFor = ({ guest }: GuestProps): ErrorTexts => ({
  GUEST_ELSEWHERE: "The guest has moved to another node.",
  GUEST_STOPPED: "Waiting for the guest to run.",
  NODE_UNREACHABLE: `Node ${guest.node} is not responding.`,
  UNAUTHENTICATED: "The login is being renewed.",
  CONSOLE_IN_USE: "This console is in use in another window or by another user. It opens here as soon as it is free.",
  CONSOLE_MISSING: isContainer(guest)
    ? "The container has no terminal for its console mode. Change its options, then restart it."
    : "The VM was started without this console. Check its hardware, then restart it.",
  OPERATOR_ONLY: isContainer(guest)
    ? "Root in a privileged container is root on its node, so only root on a node can open this console."
    : "The QEMU arguments of this VM add a virtual console, so only root on a node can open its display.",
});

function Message({
  title,
  busy,
  action,
  children,
}: {
  title: string;
  busy?: boolean;
  action?: ComponentChildren;
  children?: ComponentChildren;
}) {
  return (
    <div class="console-message">
      <strong class="row">
        {busy && <span class="spinner" />}
        {title}
      </strong>
      {children && <p class="muted">{children}</p>}
      {action}
    </div>
  );
}

function Stopped({ guest }: GuestProps) {
  const { vmid } = guest;
  const title = isContainer(guest) ? "The container is stopped" : "The VM is stopped";
  const start = () =>
    runTask(
      `Start ${guestKind(guest)} ${vmid}`,
      (options) => guestClient(GuestService, guest).start({ vmid, handToHa: true }, options),
      { quiet: true },
    );
  const action = canGuest(guest, "VM.PowerMgmt") && (
    <Button kind="primary" icon="play" disabled={readOnly.value} onClick={start}>
      {isContainer(guest) ? "Start container" : "Start VM"}
    </Button>
  );
  return (
    <Message title={title} action={action}>
      The console connects as soon as it runs.
    </Message>
  );
}

type CoverProps = GuestProps & { state: LinkState; isNodeLost: boolean; reconnect: () => void };

function Content({ guest, state, isNodeLost, reconnect }: CoverProps) {
  if (state.kind === "connected") return null;
  if (isNodeLost || guest.state === GuestResource_State.UNSPECIFIED) {
    return (
      <Message busy title={`Node ${guest.node} is not responding`}>
        {failsOver(protectionOf(guest))
          ? "The console reconnects when HA has restarted the guest."
          : "The console reconnects when the node is back."}
      </Message>
    );
  }
  if (guest.state === GuestResource_State.STOPPED) return <Stopped guest={guest} />;
  const cause = "error" in state && state.error ? errorText(state.error, textsFor({ guest })) : undefined;
  if (state.kind !== "closed") {
    return (
      <Message busy title={state.kind === "retrying" ? "Reconnecting…" : "Connecting…"}>
        {cause}
      </Message>
    );
  }
  const action = (
    <Button icon="refresh" onClick={reconnect}>
      Reconnect
    </Button>
  );
  return (
    <Message title={cause ? "The console cannot be opened" : "The console is closed"} action={action}>
      {cause}
    </Message>
  );
}

/** Covers the viewer, unless it is connected. */
export const Cover = (props: CoverProps) => (
  <div class="console-cover" role="status">
    <Content {...props} />
  </div>
);
