/** Lists of settings, each with its value, its pending change and its actions. */
import type { ComponentChildren } from "preact";

import { isOn } from "../../api/properties.js";
import type { GuestResource } from "../../../gen/quorate/usage/v1/usage_pb.js";
import { isRunning } from "../../state/resources.js";
import { Badge, Button, count, Icon, type IconName, Loaded, Menu, type MenuItem, Notice } from "../../ui/index.js";
import { type Editor, openEditor } from "./editor.js";
import { type Input, read } from "./inputs.js";
import type { Config } from "./model.js";
import { blocked, CHANGE_ERRORS, mayChange, type Subject, save, useConfig } from "./store.js";
import "./config.css";

/** One row: a setting or a device, made of one or more keys. */
export interface Setting extends Partial<Pick<Editor, "inputs" | "note" | "finish" | "draft">> {
  label: string;
  /** The keys that the row stands for. The first decides which privilege it needs. */
  keys: string[];
  /** Whether the row is a device, which is named by its key and exists only while that key does. */
  device?: boolean;
  icon?: IconName;
  /** Its value in words. */
  show: (config: Config) => string;
  /** Opens a dialog of its own, in place of `inputs`. */
  edit?: () => void;
  menu?: MenuItem[];
  /** Only root on a node can change it. */
  reserved?: boolean;
  /** A remark beside the value. */
  badge?: string;
}

/** The parts that are present, as one line. */
export const joined = (...parts: (string | false | undefined)[]) => parts.filter(Boolean).join(" · ");

/** A row for a single input. `unset` is shown while it has no value. */
export function simple(input: Input, unset = "Not set"): Setting {
  const show = (config: Config) => {
    const value = read(input, config);
    if (typeof value === "boolean") return value ? "Yes" : "No";
    const label = input.choices?.find((choice) => choice.value === value)?.label;
    return label ?? (value ? `${value} ${input.unit ?? ""}`.trim() : unset);
  };
  return { label: input.label, keys: [input.key], inputs: [input], show };
}

/** A read-only row with the stored value of a key. */
export const reserved = (key: string, label = key, icon?: IconName): Setting => ({
  label,
  icon,
  keys: [key],
  device: label !== key,
  reserved: true,
  show: (config) => config.get(key) ?? "Not set",
});

/** The words for those of the boolean properties that are on. */
export const flags = (properties: Map<string, string>, words: Record<string, string>) =>
  Object.entries(words).map(([name, word]) => isOn(properties.get(name)) && word);

/** The properties other than `known`, as they are stored. */
export const others = (properties: Map<string, string>, known: string) =>
  [...properties].filter(([name]) => !known.split(" ").includes(name)).map(([name, value]) => `${name}=${value}`);

const revert = (subject: Subject, keys: string[]) => save(subject, keys, () => ({}), { revert: keys });

function Row({ subject, setting }: { subject: Subject; setting: Setting }) {
  const { guest, state } = subject;
  const { label, keys, device, inputs, menu = [] } = setting;
  const key = keys[0] ?? "";
  const name = device ? `${label} ${key}` : label;
  const pending = keys.filter((one) => state.pending.includes(one));
  const [exists, stays] = [state.current, state.next].map((config) => !device || config.has(key));
  const allowed = !setting.reserved && mayChange(guest, key, state.next.get(key) ?? state.current.get(key));
  const disabled = blocked(guest);
  const edit = setting.edit ?? (inputs && (() => openEditor(subject, { ...setting, title: `Edit ${name}`, inputs })));
  const items = menu.map((item) =>
    item && item !== "-" ? { ...item, disabled: disabled || item.disabled, errors: CHANGE_ERRORS } : item,
  );
  return (
    <li class="config-row">
      <span class="config-label">
        {setting.icon && <Icon name={setting.icon} />}
        {label} {device && <span class="muted mono">{key}</span>}
      </span>
      <div class="config-value">
        {exists && (
          <div>
            {setting.show(state.current)} {setting.badge && <Badge tone="warn">{setting.badge}</Badge>}
            {setting.reserved && <Badge>Root only</Badge>}
          </div>
        )}
        {pending.length > 0 && (
          <div>
            <Badge tone="warn">Pending</Badge> {stays ? setting.show(state.next) : "Will be removed"}
          </div>
        )}
      </div>
      <div class="config-actions">
        {allowed && pending.length > 0 && (
          <Button
            small
            icon="undo"
            label={`Revert ${name}`}
            {...{ disabled }}
            errors={CHANGE_ERRORS}
            onClick={() => revert(subject, pending)}
          >
            Revert
          </Button>
        )}
        {allowed && stays && edit && (
          <Button small label={`Edit ${name}`} disabled={disabled} onClick={edit}>
            Edit
          </Button>
        )}
        <span class="config-menu">
          {allowed && stays && items.some(Boolean) && (
            <Menu small kind="ghost" iconOnly icon="more" label={`Actions for ${name}`} items={items} />
          )}
        </span>
      </div>
    </li>
  );
}

/** Rows of settings, for a flush card. */
export function SettingList({ subject, settings, empty }: { subject: Subject; settings: Setting[]; empty?: string }) {
  if (settings.length === 0) return <p class="config-empty muted">{empty}</p>;
  return (
    <ul class="config-list">
      {settings.map((setting) => (
        <Row key={setting.keys.join()} subject={subject} setting={setting} />
      ))}
    </ul>
  );
}

/** Says that changes are pending, and offers to revert them. */
export function PendingNotice({ subject, children }: { subject: Subject; children?: ComponentChildren }) {
  const { guest, state } = subject;
  if (state.pending.length === 0) return null;
  const allowed = state.pending.every((key) => mayChange(guest, key, state.next.get(key) ?? state.current.get(key)));
  const revertAll = allowed && (
    <Button
      small
      icon="undo"
      disabled={blocked(guest)}
      errors={CHANGE_ERRORS}
      onClick={() => revert(subject, state.pending)}
    >
      Revert all
    </Button>
  );
  return (
    <Notice
      tone="warn"
      title={`${count(state.pending.length, "change is", "changes are")} pending.`}
      actions={children ?? revertAll}
    >
      {isRunning(guest)
        ? "Reboot the guest from here, not from inside it, to apply pending changes."
        : "Pending changes apply at the next start."}
    </Notice>
  );
}

/** A tab that shows a guest's live configuration. */
export function ConfigPage(props: { guest: GuestResource; children: (subject: Subject) => ComponentChildren }) {
  const query = useConfig(props.guest);
  return (
    <div class="stack config-page">
      <Loaded query={query}>
        {(state) => {
          const subject = { guest: props.guest, state, reload: query.reload };
          return (
            <>
              <PendingNotice subject={subject} />
              {props.children(subject)}
            </>
          );
        }}
      </Loaded>
    </div>
  );
}
