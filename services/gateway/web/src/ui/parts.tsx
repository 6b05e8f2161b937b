// Small presentational components.
import type { ComponentChildren } from "preact";
import { Fragment } from "preact";
import { useState } from "preact/hooks";

import { Button } from "./button.js";
import { percent, when } from "./format.js";
import { Icon } from "./icon.js";

/** How good a state is. */
export type Tone = "good" | "warn" | "bad" | "busy" | "off";

type Children = { children?: ComponentChildren };

/** A box with an optional heading. `flush` removes its padding, for a table. */
export function Card({
  title,
  actions,
  flush,
  children,
}: Children & { title?: ComponentChildren; actions?: ComponentChildren; flush?: boolean }) {
  return (
    <section class={flush ? "card flush" : "card"}>
      {(title || actions) && (
        <header>
          {title && <h2>{title}</h2>}
          {actions && <div class="row">{actions}</div>}
        </header>
      )}
      <div class="card-body">{children}</div>
    </section>
  );
}

/** A short label. */
export const Badge = ({ tone = "off", children }: Children & { tone?: Tone }) => (
  <span class={`badge ${tone}`}>{children}</span>
);

/** A state: a dot, whose shape and color show the tone, and its text. */
export const Status = ({ tone, children }: Children & { tone: Tone }) => (
  <span class="status">
    <span class={`dot ${tone}`} />
    {children}
  </span>
);

/** A guest's tag, in a color that depends on its name. */
export function Tag({ name }: { name: string }) {
  const hash = [...name].reduce((sum, letter) => (sum * 31 + letter.charCodeAt(0)) % 9973, 7);
  return <span class={`tag tag-${hash % 8}`}>{name}</span>;
}

/** A share from 0 to 1 as a bar. It turns amber and red as it fills, unless it is `neutral` or shows `progress`. */
export function Meter(props: {
  label: string;
  value: number;
  text?: string;
  compact?: boolean;
  progress?: boolean;
  neutral?: boolean;
}) {
  const share = Math.min(1, Math.max(0, props.value || 0));
  const tone = props.progress || props.neutral || share < 0.8 ? "" : share < 0.92 ? "warn" : "bad";
  const text = props.text ?? percent(share);
  const aria = {
    role: props.progress ? ("progressbar" as const) : ("meter" as const),
    "aria-label": props.label,
    "aria-valuenow": Math.round(share * 100),
    "aria-valuetext": text,
  };
  return (
    <div class={props.compact ? "meter compact" : "meter"} {...aria}>
      {!props.compact && <span class="meter-label">{props.label}</span>}
      <span class="meter-text">{text}</span>
      <span class="meter-bar">
        <span class={tone} style={{ width: `${share * 100}%` }} />
      </span>
    </div>
  );
}

/** A headline figure. */
export function Stat(props: {
  label: string;
  value: ComponentChildren;
  hint?: ComponentChildren;
  tone?: Tone;
  href?: string;
}) {
  const Box = props.href ? "a" : "div";
  return (
    <Box class="stat" href={props.href}>
      <span class="muted">{props.label}</span>
      <strong>{props.tone ? <Status tone={props.tone}>{props.value}</Status> : props.value}</strong>
      {props.hint && <small class="muted">{props.hint}</small>}
    </Box>
  );
}

/** Labels and their values. */
export function KeyValues({
  items,
}: {
  items: (readonly [string, ComponentChildren] | false | undefined | null | "")[];
}) {
  return (
    <dl class="key-values">
      {items.map(
        (item) =>
          item && (
            <Fragment key={item[0]}>
              <dt>{item[0]}</dt>
              <dd>{item[1]}</dd>
            </Fragment>
          ),
      )}
    </dl>
  );
}

/** A message within a page or dialog. */
export function Notice({
  tone = "busy",
  title,
  actions,
  children,
}: Children & { tone?: Tone; title?: string; actions?: ComponentChildren }) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : undefined}>
      <Icon name={tone === "good" ? "check" : tone === "bad" || tone === "warn" ? "warning" : "info"} />
      <div class="notice-text">
        {title && <strong>{title} </strong>}
        {children}
      </div>
      {actions && <div class="row">{actions}</div>}
    </div>
  );
}

/** Text with a button that copies it. */
export function Copy({ text }: { text: string }) {
  const [copied, setCopied] = useState("");
  return (
    <div class="copy">
      <code>{text}</code>
      <Button
        small
        icon={copied === text ? "check" : "copy"}
        onClick={() => navigator.clipboard.writeText(text).then(() => setCopied(text))}
      >
        {copied === text ? "Copied" : "Copy"}
      </Button>
    </div>
  );
}

/** A point in time. */
export function Time({ ms }: { ms: number }) {
  const date = new Date(ms);
  if (!ms || Number.isNaN(date.getTime())) return <span class="muted">never</span>;
  return (
    <time dateTime={date.toISOString()} title={date.toString()}>
      {when(ms)}
    </time>
  );
}

/** A field that narrows a list. */
export function Filter({ what, value, onInput }: { what: string; value: string; onInput: (text: string) => void }) {
  const label = `Filter ${what}`;
  return (
    <span class="filter">
      <Icon name="search" />
      <input
        type="search"
        placeholder={label}
        aria-label={label}
        value={value}
        onInput={(event) => onInput(event.currentTarget.value)}
      />
    </span>
  );
}

/** Links to sibling views. */
export function Tabs({ label, tabs }: { label: string; tabs: { label: string; href: string; current: boolean }[] }) {
  return (
    <nav class="tabs" aria-label={label}>
      {tabs.map((tab) => (
        <a key={tab.href} href={tab.href} aria-current={tab.current ? "page" : undefined}>
          {tab.label}
        </a>
      ))}
    </nav>
  );
}

/** A choice among a few values, all of them visible. */
export function Segmented<T extends string | number>(props: {
  label: string;
  value: T;
  options: readonly { value: T; label: string }[];
  onChange: (value: NoInfer<T>) => void;
}) {
  return (
    <fieldset class="segmented" aria-label={props.label}>
      {props.options.map(({ value, label }) => (
        <button key={value} type="button" aria-pressed={value === props.value} onClick={() => props.onChange(value)}>
          {label}
        </button>
      ))}
    </fieldset>
  );
}
