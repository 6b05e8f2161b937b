// One row of a table.
import { compact } from "../state/preferences.js";
import { Menu, type MenuItem } from "./menu.js";
import type { Column } from "./table.js";

/** The table's handlers. The object is the same for every render. */
export interface RowEvents<T, K> {
  toggle?: (key: K, isRange: boolean) => void;
  open?: (row: T) => void;
  contextMenu?: (event: MouseEvent, items: MenuItem[]) => void;
}

interface Props<T, K> {
  id: K;
  row: T;
  /** Its position, if not all rows are rendered. */
  index?: number;
  /** Undefined if rows cannot be selected. */
  selected?: boolean;
  columns: Column<T>[];
  menu?: (row: T) => MenuItem[];
  events: RowEvents<T, K>;
}

const CONTROLS = "a, button, input, select, label, [popover], .dialog-layer, .control";

/** The classes of a column's cells. A column without a visible title holds buttons. */
export const cellClass = ({ align, title, hideTitle }: Pick<Column<never>, "align" | "title" | "hideTitle">) =>
  [align, (hideTitle || !title) && "buttons"].filter(Boolean).join(" ") || undefined;

/** By the event's path, as a control may have replaced the clicked element by now. */
const isOnControl = (event: Event) =>
  event.composedPath().some((node) => node instanceof Element && node.matches(CONTROLS));

/** As it reads a signal, Preact renders it again only if that or one of its props changes. This keeps scrolling cheap. */
export function TableRow<T, K extends string | number>({
  id,
  row,
  index,
  selected,
  columns,
  menu,
  events,
}: Props<T, K>) {
  const isCompact = compact.value;
  const pointer = {
    onClick: (event: MouseEvent) => isOnControl(event) || getSelection()?.toString() || events.open?.(row),
    onContextMenu: menu && ((event: MouseEvent) => isOnControl(event) || events.contextMenu?.(event, menu(row))),
  };
  return (
    <tr
      class={selected ? "selected" : undefined}
      aria-rowindex={index === undefined ? undefined : index + 2}
      {...pointer}
    >
      {selected !== undefined && (
        <td class="control">
          <input
            type="checkbox"
            aria-label={`Select ${id}`}
            checked={selected}
            onClick={(event) => events.toggle?.(id, event.shiftKey)}
          />
        </td>
      )}
      {columns.map((column) => (
        <td key={column.title} class={cellClass(column)} data-title={isCompact ? column.title : undefined}>
          {column.cell(row)}
        </td>
      ))}
      {menu && (
        <td class="control">
          <Menu label={`Actions for ${id}`} iconOnly small kind="ghost" items={menu(row)} />
        </td>
      )}
    </tr>
  );
}
