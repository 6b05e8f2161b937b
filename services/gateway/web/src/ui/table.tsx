// A sortable table with selection. Long tables render only their visible rows; others stack their cells on small screens.
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";

import { compact, narrow } from "../state/preferences.js";
import { compareText } from "./format.js";
import { Icon } from "./icon.js";
import { type MenuItem, useContextMenu } from "./menu.js";
import { Empty } from "./states.js";
import { cellClass, type RowEvents, TableRow } from "./table-row.js";
import { useWindow } from "./virtual.js";

/** A column. Its title also identifies it. */
export interface Column<T> {
  title: string;
  cell: (row: T) => ComponentChildren;
  sort?: (row: T) => string | number | bigint;
  /** In pixels. */
  width?: number;
  align?: "right";
  /** Hidden on phones if the rows are one line high, as in a long table. */
  optional?: boolean;
  hideTitle?: boolean;
}

interface Props<T, K> {
  label: string;
  rows: readonly T[];
  rowKey: (row: T) => K;
  columns: readonly (Column<T> | false | undefined)[];
  /** Shown instead of a table without rows. */
  empty?: ComponentChildren;
  /** The title of the column that is sorted at first. */
  sort?: string;
  descending?: boolean;
  selection?: ReadonlySet<K>;
  onSelect?: (selection: Set<K>) => void;
  /** A shortcut for the mouse; the row also needs a link, a button or a menu item that does the same. */
  onOpen?: (row: T) => void;
  menu?: (row: T) => MenuItem[];
  /** The table scrolls to its top when this changes. */
  filter?: string;
  /** Take the remaining height of the page. */
  fill?: boolean;
  /** Allow rows of any height, and render all of them. */
  wrap?: boolean;
}

/** As in table.css. */
const ROW_HEIGHT = 36;
/** Shorter tables are rendered whole, with columns that fit their content. */
const VIRTUAL_FROM = 100;
const FLEXIBLE_WIDTH = 100;

function sorted<T>(rows: readonly T[], key: Column<T>["sort"], descending: boolean): readonly T[] {
  if (!key) return rows;
  const sign = descending ? -1 : 1;
  const keyed = rows.map((row) => ({ row, value: key(row) }));
  keyed.sort(
    ({ value: a }, { value: b }) =>
      sign *
      (typeof a === "string" || typeof b === "string" ? compareText(`${a}`, `${b}`) : a < b ? -1 : Number(a > b)),
  );
  return keyed.map(({ row }) => row);
}

/** A table of `rows`. */
export function Table<T, K extends string | number>(props: Props<T, K>) {
  const { rowKey, selection, onSelect, onOpen, menu } = props;
  const [order, setOrder] = useState({ title: props.sort, descending: Boolean(props.descending) });
  const all = props.columns.filter((column): column is Column<T> => Boolean(column));
  const isVirtual = !props.wrap && (Boolean(props.fill) || props.rows.length > VIRTUAL_FROM);
  const isStacked = compact.value && !isVirtual;
  const columns = all.filter((column) => !(column.optional && narrow.value && isVirtual));
  const sortKey = all.find((column) => column.title === order.title)?.sort;
  const rows = useMemo(() => sorted(props.rows, sortKey, order.descending), [props.rows, sortKey, order]);
  const scroller = useRef<HTMLDivElement>(null);
  const lastToggled = useRef<K | undefined>(undefined);
  const context = useContextMenu();
  const events = useRef<RowEvents<T, K>>({});
  const stableColumns = useMemo(() => columns, [columns.length, ...columns]);
  useLayoutEffect(() => {
    if (scroller.current?.scrollTop) scroller.current.scrollTop = 0;
  }, [order, props.filter]);
  const { start, end, before, after } = useWindow(scroller, rows.length, ROW_HEIGHT, isVirtual && rows.length > 0);
  const selected = useMemo(
    () => (selection?.size ? rows.filter((row) => selection.has(rowKey(row))).length : 0),
    [rows, selection],
  );

  if (rows.length === 0) {
    const empty = props.empty || "Nothing to show";
    // The key keeps Preact from reusing the table's element, which would lose the focus without being removed.
    return typeof empty === "string" ? <Empty title={empty} /> : <div key="empty">{empty}</div>;
  }

  /** Toggles a row, or with Shift all rows since the one toggled last. */
  const toggle = (key: K, isRange: boolean) => {
    const index = rows.findIndex((row) => rowKey(row) === key);
    const next = new Set(selection);
    const from = isRange ? rows.findIndex((row) => rowKey(row) === lastToggled.current) : -1;
    for (const row of rows.slice(from < 0 ? index : Math.min(from, index), Math.max(from, index) + 1)) {
      if (selection?.has(key)) next.delete(rowKey(row));
      else next.add(rowKey(row));
    }
    lastToggled.current = key;
    onSelect?.(next);
  };

  const heading = (column: Column<T>) => {
    const { title, sort, width, hideTitle } = column;
    const direction = order.title === title && sort ? (order.descending ? "descending" : "ascending") : undefined;
    const text = <span class={hideTitle || !title ? "sr-only" : undefined}>{title || "Actions"}</span>;
    return (
      <th
        key={title}
        scope="col"
        class={cellClass(column)}
        aria-sort={direction}
        style={{ width: width && !isStacked ? `${width}px` : undefined }}
      >
        {sort ? (
          <button type="button" onClick={() => setOrder({ title, descending: direction === "ascending" })}>
            {text}
            {direction && <Icon name="chevron-down" />}
          </button>
        ) : (
          text
        )}
      </th>
    );
  };

  events.current.toggle = toggle;
  events.current.open = onOpen;
  events.current.contextMenu = context.open;
  const line = (row: T, offset: number) => {
    const key = rowKey(row);
    return (
      <TableRow
        key={key}
        id={key}
        row={row}
        index={isVirtual ? start + offset : undefined}
        selected={onSelect && Boolean(selection?.has(key))}
        columns={isVirtual ? stableColumns : columns}
        menu={menu}
        events={events.current}
      />
    );
  };

  const classes = [
    "table",
    isVirtual && "virtual",
    isStacked && "stacked",
    props.fill && "fill",
    props.wrap && "wrap",
    onOpen && "openable",
  ];
  const minWidth = isVirtual
    ? `${columns.reduce((sum, { width }) => sum + (width ?? FLEXIBLE_WIDTH), 80)}px`
    : undefined;
  // A scrolling element must be reachable by keyboard.
  const scrollable = { tabIndex: 0, role: "group" as const, "aria-label": props.label };
  return (
    <div ref={scroller} class={classes.filter(Boolean).join(" ")} {...scrollable}>
      <div style={{ paddingTop: `${before}px`, paddingBottom: `${after}px`, minWidth }}>
        <table aria-label={props.label} aria-rowcount={isVirtual ? rows.length + 1 : undefined}>
          <thead>
            <tr aria-rowindex={isVirtual ? 1 : undefined}>
              {onSelect && (
                <th scope="col" class="control">
                  <span class="sr-only">Selection</span>
                  <input
                    type="checkbox"
                    aria-label="Select all"
                    checked={selected === rows.length}
                    indeterminate={selected > 0 && selected < rows.length}
                    onClick={() => onSelect(new Set(selected === rows.length ? [] : rows.map(rowKey)))}
                  />
                </th>
              )}
              {columns.map(heading)}
              {menu && (
                <th scope="col" class="control">
                  <span class="sr-only">Actions</span>
                </th>
              )}
            </tr>
          </thead>
          <tbody>{rows.slice(start, end).map(line)}</tbody>
        </table>
      </div>
      {context.menu}
    </div>
  );
}
