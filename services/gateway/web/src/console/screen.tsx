// One console: its toolbar, its viewer, and what covers the viewer while it is not connected.
import { useEffect, useRef, useState } from "preact/hooks";

import { Console } from "../../gen/quorate/guest/v1/console_pb.js";
import { NodeResource_State } from "../../gen/quorate/usage/v1/usage_pb.js";
import { silentSince } from "../state/connection.js";
import { findNode, type GuestProps, guestLabel, isRunning } from "../state/resources.js";
import { session } from "../state/session.js";
import { Button, Empty } from "../ui/index.js";
import type { Choice } from "./choices.js";
import { Cover } from "./cover.js";
import { Link } from "./link.js";
import { preferences, Toolbar, useFullScreen } from "./toolbar.js";
import { isLeaveKey, LEAVE_KEYS, type Viewer } from "./viewer.js";

const loadDisplay = async () => (await import("./display.js")).createDisplay;
const loadTerminal = async () => (await import("./terminal.js")).createTerminal;

/** The focus is in a dialog, a menu or a field, from which a console must not take it. */
const isUserBusy = () =>
  Boolean(document.activeElement?.closest("[role=dialog], [role=menu], input, select, textarea"));

/** Shows one console of a guest. */
export function Screen({ guest, choice, choices }: GuestProps & { choice: Choice; choices: Choice[] }) {
  const [frame, element] = [useRef<HTMLElement>(null), useRef<HTMLDivElement>(null)];
  const [open, setOpen] = useState<{ viewer: Viewer; link: Link } | "failed">();
  const { viewer, link } = typeof open === "object" ? open : {};
  const isDisplay = choice.console === Console.DISPLAY;
  const fullScreen = useFullScreen();
  const wantsFocus = useRef(true);

  useEffect(() => {
    let isCurrent = true;
    let close = () => {};
    const show = async () => {
      const create = await (isDisplay ? loadDisplay() : loadTerminal());
      if (!isCurrent || !element.current) return;
      const viewer = create(element.current, `${choice.label} of ${guestLabel(guest)}. ${LEAVE_KEYS} leaves it.`);
      const link = new Link(viewer, guest.vmid, choice.console);
      close = () => {
        link.close();
        viewer.dispose();
      };
      wantsFocus.current = true;
      setOpen({ viewer, link });
    };
    show().catch(() => isCurrent && setOpen("failed"));
    return () => {
      isCurrent = false;
      close();
      setOpen(undefined);
    };
  }, [guest.vmid, choice.console]);

  const isNodeLost = findNode(guest.node)?.state === NodeResource_State.OFFLINE;
  const isAvailable = isRunning(guest) && !isNodeLost && Boolean(session.value);
  const isCutOff = isNodeLost || silentSince.value > 0;
  const wasCutOff = useRef(false);
  useEffect(() => link?.setAvailable(isAvailable), [link, isAvailable]);
  useEffect(() => {
    if (isNodeLost || (wasCutOff.current && !isCutOff)) link?.refresh();
    wasCutOff.current = isCutOff;
  }, [link, isCutOff, isNodeLost]);
  useEffect(() => viewer?.configure(preferences.value), [viewer, preferences.value]);

  const state = link?.state.value ?? { kind: "connecting" };
  const isConnected = state.kind === "connected";
  useEffect(() => {
    // A display that disconnects passes the focus to a part of the page around the console.
    const isFocusLost = document.activeElement?.contains(frame.current);
    if (isConnected && (wantsFocus.current || isFocusLost) && !isUserBusy()) viewer?.focus();
    if (isConnected) wantsFocus.current = false;
  }, [isConnected]);

  const leave = (event: KeyboardEvent) => {
    if (!isLeaveKey(event)) return;
    event.preventDefault();
    event.stopPropagation();
    frame.current?.querySelector<HTMLElement>(".console-bar .button")?.focus();
  };

  if (open === "failed") {
    return (
      <Empty
        icon="warning"
        title="The console could not be loaded"
        action={<Button onClick={() => location.reload()}>Reload the page</Button>}
      >
        The connection was lost, or the node was upgraded.
      </Empty>
    );
  }
  return (
    <section
      ref={frame}
      class={fullScreen.isOn ? "console console-full" : "console"}
      aria-label="Console"
      onKeyDownCapture={leave}
    >
      <Toolbar {...{ guest, choice, choices, fullScreen, link }} viewer={isConnected ? viewer : undefined} />
      <div class="console-stage" data-state={state.kind}>
        <div ref={element} class={isDisplay ? "console-viewer" : "console-viewer console-terminal"} />
        <Cover {...{ guest, state, isNodeLost }} reconnect={() => link?.connect()} />
      </div>
      <p class="console-hint muted">
        {!isDisplay && "Press Enter if no prompt appears. Ctrl+Shift+C copies, Ctrl+Shift+V pastes. "}
        {LEAVE_KEYS} moves the focus out of the console.
      </p>
    </section>
  );
}
