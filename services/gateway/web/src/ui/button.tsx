// Buttons, which show the progress and the failure of their action.
import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";

import { type ErrorTexts, errorText } from "../api/errors.js";
import { Icon, type IconName } from "./icon.js";
import { Popup } from "./popup.js";
import { toast } from "./toast.js";

const NOTE_LIFETIME = 15_000;

/** Runs the actions of a control. `note` shows a failure beside it; if the control is gone by then, a toast does. */
export function useAction() {
  const [busy, setBusy] = useState(false);
  const [shown, show] = useState<{ anchor: HTMLElement; text: string; isError: boolean }>();
  useEffect(() => {
    const timer = shown && setTimeout(() => show(undefined), NOTE_LIFETIME);
    return () => clearTimeout(timer);
  }, [shown]);

  const run = async (anchor: HTMLElement | null, action: () => unknown, errors?: ErrorTexts) => {
    show(undefined);
    try {
      const result = action();
      if (!(result instanceof Promise)) return;
      setBusy(true);
      await result;
    } catch (error) {
      const text = errorText(error, errors);
      if (anchor?.isConnected) show({ anchor, text, isError: true });
      else toast(text, "bad");
    }
    setBusy(false);
  };
  const note = shown && (
    <Popup anchor={shown.anchor} close={() => show(undefined)} class={shown.isError ? "note bad" : "note"}>
      <Icon name={shown.isError ? "warning" : "info"} />
      <span role="alert">{shown.text}</span>
    </Popup>
  );
  return { busy, run, note, explain: (anchor: HTMLElement, text: string) => show({ anchor, text, isError: false }) };
}

/** The look of a button. */
export interface ButtonStyle {
  kind?: "primary" | "danger" | "ghost";
  small?: boolean;
  icon?: IconName;
}

/** The CSS classes of a button. */
export const buttonClass = ({ kind, small }: ButtonStyle, iconOnly: boolean): string =>
  ["button", kind, small && "small", iconOnly && "icon-only"].filter(Boolean).join(" ");

interface ButtonProps extends ButtonStyle {
  /** The accessible name, if the text is absent or ambiguous. */
  label?: string;
  /** A string says why. */
  disabled?: boolean | string;
  busy?: boolean;
  pressed?: boolean;
  type?: "button" | "submit";
  href?: string;
  errors?: ErrorTexts;
  onClick?: (event: MouseEvent) => unknown;
  children?: ComponentChildren;
}

/** A button, or a link that looks like one. A disabled button stays focusable, so that its reason can be found. */
export function Button(props: ButtonProps) {
  const { disabled, icon, label, children, onClick } = props;
  const action = useAction();
  const busy = props.busy || action.busy;
  const why = typeof disabled === "string" ? disabled : "";
  const common = {
    class: buttonClass(props, !children),
    "aria-label": label,
    title: why || (children ? undefined : label),
  };
  const content = (
    <>
      {busy ? <span class="spinner" /> : icon && <Icon name={icon} />}
      {children}
    </>
  );
  if (props.href && !disabled) {
    return (
      <a {...common} href={props.href} onClick={onClick}>
        {content}
      </a>
    );
  }
  const click = (event: MouseEvent) => {
    const element = event.currentTarget as HTMLElement;
    if (disabled || busy) event.preventDefault();
    else if (onClick) void action.run(element, () => onClick(event), props.errors);
    if (why) action.explain(element, why);
  };
  return (
    <>
      <button
        {...common}
        type={props.type ?? "button"}
        aria-disabled={Boolean(disabled) || busy || undefined}
        aria-busy={busy || undefined}
        aria-pressed={props.pressed}
        onClick={click}
      >
        {content}
      </button>
      {action.note}
    </>
  );
}
