// The resource tree. Only its visible rows are rendered, and the focus stays on the tree itself.
import "./tree.css";

import { useEffect, useMemo, useRef, useState } from "preact/hooks";

import { preference } from "../state/preferences.js";
import { guests, loaded, nodes, pools, storages } from "../state/resources.js";
import { navigate, route } from "../state/router.js";
import { session } from "../state/session.js";
import type { MenuItem } from "../ui/menu.js";
import { Segmented } from "../ui/parts.js";
import { useContextMenu } from "../ui/menu.js";
import { useWindow } from "../ui/virtual.js";
import { createItems } from "./create.js";
import { guestMenu } from "./guest-menu.js";
import { branches, flatten, GROUPINGS, type Item, idOf, type Row } from "./tree-model.js";
import { present, TreeRow } from "./tree-row.js";

/** As in tree.css. */
const ROW_HEIGHT = 28;
/** With more guests, branches start collapsed. */
const OPEN_UP_TO = 150;
const TYPE_AHEAD = 700;

const grouping = preference("grouping", GROUPINGS);
const OPTIONS = GROUPINGS.map((value) => ({ value, label: value.charAt(0).toUpperCase() + value.slice(1) }));

const keyOf = ({ item, parent }: Row) => (parent ? `${idOf(parent)} ${idOf(item)}` : idOf(item));

function menuOf(item: Item): MenuItem[] {
  if (item.$typeName === "quorate.usage.v1.GuestResource") return guestMenu.value(item);
  if (item.$typeName === "quorate.usage.v1.NodeResource") return createItems({ node: item.name });
  if (item.$typeName === "quorate.usage.v1.PoolResource") return createItems({ pool: item.name });
  return item.$typeName === "cluster" ? createItems({}) : [];
}

/** The tree and the choice of its grouping. */
export function Tree() {
  const scroller = useRef<HTMLDivElement>(null);
  const typed = useRef({ text: "", at: 0 });
  const [toggled, setToggled] = useState<ReadonlyMap<string, boolean>>(new Map());
  const [activeKey, setActiveKey] = useState("cluster");
  const [wanted, reveal] = useState<string>();
  const context = useContextMenu();

  const resources = { guests: guests.value, nodes: nodes.value, storages: storages.value, pools: pools.value };
  const all = useMemo(() => branches(grouping.value, resources), [grouping.value, ...Object.values(resources)]);
  const cluster = session.value?.cluster || "Standalone node";
  const rows = useMemo(
    () => flatten(cluster, all, (id) => toggled.get(id) ?? guests.value.length <= OPEN_UP_TO),
    [cluster, all, toggled],
  );
  const { start, end, before, after } = useWindow(scroller, rows.length, ROW_HEIGHT);
  const active = useMemo(
    () =>
      Math.max(
        0,
        rows.findIndex((row) => activeKey.endsWith(idOf(row.item)) && keyOf(row) === activeKey),
      ),
    [rows, activeKey],
  );
  const current = [route.value.kind, ...route.value.ids].join("/");

  const setOpen = (item: Item, open: boolean) => setToggled(new Map(toggled).set(idOf(item), open));
  const moveTo = (index: number) => {
    const row = rows[Math.max(0, Math.min(index, rows.length - 1))];
    const element = scroller.current;
    if (!row || !element) return;
    setActiveKey(keyOf(row));
    const top = rows.indexOf(row) * ROW_HEIGHT;
    element.scrollTop = Math.min(top, Math.max(element.scrollTop, top + 2 * ROW_HEIGHT - element.clientHeight));
  };

  // Shows the object of the current page: first opens its branch, then scrolls to it.
  useEffect(() => reveal(current), [current, grouping.value, loaded.value]);
  useEffect(() => {
    if (wanted === undefined) return;
    const isWanted = (item: Item | undefined) => item !== undefined && idOf(item) === wanted;
    const index = isWanted(rows[active]?.item) ? active : rows.findIndex((row) => isWanted(row.item));
    const branch = index < 0 && all.find(({ children }) => children.some(isWanted));
    if (branch) return setOpen(branch.item, true);
    if (index >= 0) moveTo(index);
    reveal(undefined);
  }, [wanted, rows]);

  const pressed = (event: KeyboardEvent) => {
    const row = rows[active];
    if (!row || event.ctrlKey || event.metaKey || event.altKey) return;
    const page = Math.floor((scroller.current?.clientHeight ?? 0) / ROW_HEIGHT);
    const isBranch = row.level === 2 && row.expanded !== undefined;
    const open = () => {
      const { href } = present(row.item);
      if (href) navigate(href);
      else setOpen(row.item, !row.expanded);
    };
    const keys: Record<string, () => unknown> = {
      ArrowDown: () => moveTo(active + 1),
      ArrowUp: () => moveTo(active - 1),
      PageDown: () => moveTo(active + page),
      PageUp: () => moveTo(active - page),
      Home: () => moveTo(0),
      End: () => moveTo(rows.length),
      ArrowRight: () => (row.expanded ? moveTo(active + 1) : isBranch && setOpen(row.item, true)),
      ArrowLeft: () =>
        isBranch && row.expanded ? setOpen(row.item, false) : moveTo(row.parent ? active - row.position : 0),
      Enter: open,
      " ": open,
    };
    const typeAhead = () => {
      const text =
        (event.timeStamp - typed.current.at < TYPE_AHEAD ? typed.current.text : "") + event.key.toLowerCase();
      typed.current = { text, at: event.timeStamp };
      const from = text.length > 1 ? active : active + 1;
      const found = [...rows.slice(from), ...rows].find(
        ({ item }) => item.name.toLowerCase().startsWith(text) || ("vmid" in item && `${item.vmid}`.startsWith(text)),
      );
      if (found) moveTo(rows.indexOf(found));
    };
    const action = keys[event.key] ?? (/^\w$/.test(event.key) && typeAhead);
    if (!action) return;
    event.preventDefault();
    action();
  };

  const rowAt = (event: Event) =>
    rows[Number((event.target as Element).closest<HTMLElement>(".tree-row")?.dataset.index)];
  const clicked = (event: MouseEvent) => {
    const row = rowAt(event);
    if (!row) return;
    setActiveKey(keyOf(row));
    scroller.current?.focus({ preventScroll: true });
    const togglesOnly = (event.target as Element).closest(".twisty") || row.item.$typeName === "folder";
    if (!togglesOnly || row.expanded === undefined) return;
    event.preventDefault();
    setOpen(row.item, !row.expanded);
  };
  const showMenu = (event: MouseEvent) => {
    const byKeyboard = event.target === scroller.current && scroller.current?.matches(":focus-visible");
    const row = byKeyboard ? rows[active] : rowAt(event);
    const corner = byKeyboard ? document.getElementById(`tree-${active}`)?.getBoundingClientRect() : undefined;
    if (row) context.open(event, menuOf(row.item), corner && { x: corner.left + 48, y: corner.bottom });
  };

  return (
    <>
      <div class="tree-head">
        <Segmented
          label="Group by"
          value={grouping.value}
          options={OPTIONS}
          onChange={(value) => {
            grouping.value = value;
          }}
        />
      </div>
      <div
        ref={scroller}
        class="tree"
        role="tree"
        aria-label="Resources"
        tabIndex={0}
        aria-activedescendant={active >= start && active < end ? `tree-${active}` : undefined}
        onKeyDown={pressed}
        onClick={clicked}
        onContextMenu={showMenu}
      >
        <div style={{ paddingTop: `${before}px`, paddingBottom: `${after}px` }}>
          {rows.slice(start, end).map(({ parent, ...row }, offset) => (
            <TreeRow
              key={keyOf({ parent, ...row })}
              {...row}
              branch={parent?.name}
              index={start + offset}
              isCurrent={idOf(row.item) === current}
              isActive={start + offset === active}
            />
          ))}
        </div>
      </div>
      {context.menu}
    </>
  );
}
