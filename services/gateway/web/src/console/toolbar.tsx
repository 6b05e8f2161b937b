// The controls above a console.
import { signal } from "@preact/signals";
import { useEffect, useState } from "preact/hooks";

import { Console } from "../../gen/quorate/guest/v1/console_pb.js";
import { GuestResource_State } from "../../gen/quorate/usage/v1/usage_pb.js";
import { type GuestProps, guestLabel } from "../state/resources.js";
import { href, navigate, route } from "../state/router.js";
import { Button, Menu, type MenuItem, openDialog, Segmented, Status } from "../ui/index.js";
import type { Choice } from "./choices.js";
import type { Link } from "./link.js";
import { TypeTextDialog } from "./type-text.js";
import type { Preferences, Viewer } from "./viewer.js";

const stored = (name: keyof Preferences) => localStorage.getItem(`console-${name}`);

/** The preferences, which the browser keeps. */
export const preferences = signal<Preferences>({
  scale: stored("scale") !== "false",
  screenReader: stored("screenReader") === "true",
});

function prefer(name: keyof Preferences, value: boolean): void {
  preferences.value = { ...preferences.peek(), [name]: value };
  localStorage.setItem(`console-${name}`, String(value));
}

/** Chromium can pass Esc, Alt+Tab and the like to a page in full screen. */
const { keyboard } = navigator as { keyboard?: { lock(): Promise<void>; unlock(): void } };

/** Full screen for the whole page, which the console then covers: menus and dialogs are outside the console's element. */
export function useFullScreen() {
  const [isOn, setOn] = useState(false);
  useEffect(() => {
    const changed = () => {
      setOn(Boolean(document.fullscreenElement));
      if (document.fullscreenElement) keyboard?.lock().catch(() => {});
      else keyboard?.unlock();
    };
    document.addEventListener("fullscreenchange", changed);
    return () => {
      document.removeEventListener("fullscreenchange", changed);
      keyboard?.unlock();
      if (document.fullscreenElement) void document.exitFullscreen();
    };
  }, []);
  return { isOn, toggle: () => (isOn ? document.exitFullscreen() : document.documentElement.requestFullscreen()) };
}

interface ToolbarProps extends GuestProps {
  choice: Choice;
  choices: Choice[];
  fullScreen: ReturnType<typeof useFullScreen>;
  link: Link | undefined;
  /** Set while it is connected. */
  viewer: Viewer | undefined;
}

/** The choice of the console, its keys, and how it is shown. */
export function Toolbar({ guest, choice, choices, fullScreen, link, viewer }: ToolbarProps) {
  const isDisplay = choice.console === Console.DISPLAY;
  const isWindow = route.value.kind === "console";
  const windowUrl = (value: string) =>
    choices.length > 1 ? `${href.console(guest.vmid)}/${value}` : href.console(guest.vmid);
  const choose = (value: string) => navigate(isWindow ? windowUrl(value) : href.guest(guest.vmid, "console", value));
  const thenFocus = (run: () => unknown) => () => {
    const result = run();
    viewer?.focus();
    return result;
  };
  const popOut = () => {
    if (!window.open(windowUrl(choice.value), `console-${guest.vmid}-${choice.value}`, "popup,width=1040,height=860")) {
      throw new Error("The browser blocked the window. Allow pop-ups for this page.");
    }
    // A terminal has one client.
    if (!isDisplay) link?.close();
  };

  const keys = (viewer?.shortcuts ?? []).map(
    (key): MenuItem => (key === "-" ? key : { label: key.label, run: thenFocus(key.press) }),
  );
  const { scale, screenReader } = preferences.value;
  const view: MenuItem[] = isDisplay
    ? [
        { label: "Scale to fit", checked: scale, run: thenFocus(() => prefer("scale", true)) },
        { label: "Actual size", checked: !scale, run: thenFocus(() => prefer("scale", false)) },
      ]
    : [
        {
          label: "Screen reader mode",
          checked: screenReader,
          run: thenFocus(() => prefer("screenReader", !screenReader)),
        },
      ];
  const offline = !viewer && "The console is not connected.";
  const isPaused = guest.state === GuestResource_State.PAUSED;

  return (
    <div class="console-bar">
      {(isWindow || fullScreen.isOn) && <strong>{guestLabel(guest)}</strong>}
      {choices.length > 1 && (
        <Segmented label="Console type" value={choice.value} options={choices} onChange={choose} />
      )}
      {viewer && (
        <Status tone={isPaused ? "warn" : "good"}>{isPaused ? "Connected; the VM is paused" : "Connected"}</Status>
      )}
      <span class="spacer" />
      <Menu small icon="keyboard" label="Keys" items={keys} />
      <Button
        small
        icon="copy"
        disabled={offline}
        onClick={() => viewer && openDialog((close) => <TypeTextDialog {...{ viewer, isDisplay, close }} />)}
      >
        Type text
      </Button>
      <Menu small icon="monitor" label="View" items={view} />
      {document.fullscreenEnabled && (
        <Button
          small
          icon="fullscreen"
          label={fullScreen.isOn ? "Exit full screen" : "Full screen"}
          onClick={thenFocus(fullScreen.toggle)}
        />
      )}
      {!isWindow && <Button small icon="external" label="Open in a new window" onClick={popOut} />}
    </div>
  );
}
