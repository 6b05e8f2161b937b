// Drop-down and context menus.
import { useRef, useState } from "preact/hooks";

import { type ErrorTexts, errorText } from "../api/errors.js";
import { navigate } from "../state/router.js";
import { type ButtonStyle, buttonClass, useAction } from "./button.js";
import { Icon, type IconName } from "./icon.js";
import { type Anchor, Popup } from "./popup.js";
import { toast } from "./toast.js";

interface Command {
  label: string;
  icon?: IconName;
  run?: () => unknown;
  href?: string;
  danger?: boolean;
  /** A string says why. */
  disabled?: boolean | string;
  checked?: boolean;
  errors?: ErrorTexts;
}

/** A command, a separator, or nothing. */
export type MenuItem = Command | "-" | false | undefined;

const execute = ({ href, run }: Command) => (href ? navigate(href) : run?.());

/** The items without gaps, and without separators that separate nothing. */
function tidy(items: MenuItem[]): (Command | "-")[] {
  const present = items.filter((item): item is Command | "-" => Boolean(item));
  return present.filter(
    (item, index) =>
      item !== "-" || (present.slice(0, index).some((other) => other !== "-") && (present[index + 1] ?? "-") !== "-"),
  );
}

function MenuList(props: {
  label: string;
  anchor: Anchor;
  items: MenuItem[];
  close: () => void;
  choose: (command: Command) => void;
}) {
  const [opener] = useState(() =>
    props.anchor instanceof HTMLElement ? props.anchor : (document.activeElement as HTMLElement | null),
  );
  const close = () => {
    opener?.focus({ preventScroll: true });
    props.close();
  };
  const pressed = (event: KeyboardEvent) => {
    event.stopPropagation();
    if (event.key === "Tab") return close();
    const all = [...(event.currentTarget as HTMLElement).querySelectorAll("button")];
    const at = all.indexOf(document.activeElement as HTMLButtonElement);
    const moves: Record<string, number> = { ArrowDown: (at + 1) % all.length, ArrowUp: at - 1, Home: 0, End: -1 };
    const move = moves[event.key];
    const byLetter = (item: HTMLElement) =>
      event.key.length === 1 && item.textContent?.toLowerCase().startsWith(event.key);
    const next = move === undefined ? [...all.slice(at + 1), ...all].find(byLetter) : all.at(move);
    if (!next) return;
    event.preventDefault();
    next.focus();
  };
  const entry = (item: Command) => {
    const role =
      item.checked === undefined
        ? { role: "menuitem" as const }
        : { role: "menuitemradio" as const, "aria-checked": item.checked };
    const choose = () => {
      // Neither a keyboard nor a touch screen shows the tooltip with the reason.
      if (typeof item.disabled === "string" && item.disabled) toast(item.disabled, "warn");
      if (item.disabled) return;
      close();
      props.choose(item);
    };
    return (
      <button
        key={item.label}
        type="button"
        {...role}
        tabIndex={-1}
        class={item.danger ? "danger" : undefined}
        aria-disabled={Boolean(item.disabled) || undefined}
        title={typeof item.disabled === "string" ? item.disabled : undefined}
        onClick={choose}
      >
        {item.icon ? <Icon name={item.icon} /> : <span class="icon" />}
        <span class="spacer">{item.label}</span>
        {item.checked && <Icon name="check" />}
      </button>
    );
  };
  return (
    <Popup anchor={props.anchor} close={close} class="menu">
      <div role="menu" aria-label={props.label} onKeyDown={pressed}>
        {tidy(props.items).map((item, index) => (item === "-" ? <hr key={index} /> : entry(item)))}
      </div>
    </Popup>
  );
}

/** A button that opens a menu. Without items, it renders nothing. */
export function Menu(props: ButtonStyle & { label: string; iconOnly?: boolean; items: MenuItem[] }) {
  const { label, iconOnly = false, items } = props;
  const button = useRef<HTMLButtonElement>(null);
  const [open, setOpen] = useState(false);
  const action = useAction();
  if (!items.some((item) => item && item !== "-")) return null;
  const icon = props.icon ?? (iconOnly ? "more" : undefined);
  const choose = (command: Command) => void action.run(button.current, () => execute(command), command.errors);
  const pressed = (event: KeyboardEvent) => {
    if (event.key !== "ArrowDown") return;
    event.preventDefault();
    setOpen(true);
  };
  return (
    <>
      <button
        ref={button}
        type="button"
        class={buttonClass(props, iconOnly)}
        aria-haspopup="menu"
        aria-expanded={open}
        aria-label={iconOnly ? label : undefined}
        title={iconOnly ? label : undefined}
        onClick={() => setOpen(!open)}
        onKeyDown={pressed}
      >
        {action.busy ? <span class="spinner" /> : icon && <Icon name={icon} />}
        {!iconOnly && label}
        {!iconOnly && <Icon name="chevron-down" />}
      </button>
      {open && button.current && (
        <MenuList label={label} anchor={button.current} items={items} close={() => setOpen(false)} choose={choose} />
      )}
      {action.note}
    </>
  );
}

/** A context menu: render `menu`, and call `open` from a `contextmenu` event. Failures become toasts. */
export function useContextMenu() {
  const [shown, show] = useState<{ anchor: Anchor; items: MenuItem[] }>();
  const open = (event: MouseEvent, items: MenuItem[], anchor: Anchor = { x: event.clientX, y: event.clientY }) => {
    if (tidy(items).length === 0) return;
    event.preventDefault();
    show({ anchor, items });
  };
  const choose = async (command: Command) => {
    try {
      await execute(command);
    } catch (error) {
      toast(`${command.label}: ${errorText(error, command.errors)}`, "bad");
    }
  };
  return { open, menu: shown && <MenuList label="Actions" {...shown} close={() => show(undefined)} choose={choose} /> };
}
