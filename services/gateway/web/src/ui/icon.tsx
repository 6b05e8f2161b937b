// Line icons on a grid of 24 units.

const ring = (x: number, y: number, r: number) =>
  `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
const box = (x: number, y: number, w: number, h: number) =>
  `M${x + 2} ${y}h${w - 4}q2 0 2 2v${h - 4}q0 2-2 2h${4 - w}q-2 0-2-2v${4 - h}q0-2 2-2z`;
const DIAL = ring(12, 12, 9);
const SCREEN = `${box(3, 4, 18, 13)}M8 21h8M12 17v4`;

const PATHS = {
  cluster: `${ring(12, 5.5, 2.5)}${ring(5, 18, 2.5)}${ring(19, 18, 2.5)}M10.7 8l-4.4 7.5M13.3 8l4.4 7.5M8 18h8`,
  node: `${box(3, 4, 18, 7)}${box(3, 13, 18, 7)}M7 7.5h.5M7 16.5h.5`,
  vm: SCREEN,
  monitor: SCREEN,
  container: "M12 3l8 4.5v9L12 21l-8-4.5v-9zM4 7.5l8 4.5 8-4.5M12 12v9",
  template: `${box(4, 4, 16, 16)}M4 10h16M10 10v10`,
  storage: "M4 6c0-4 16-4 16 0s-16 4-16 0v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0",
  pool: "M12 3l9 5-9 5-9-5zM3 12.5l9 5 9-5M3 16.5l9 5 9-5",
  tag: "M3 4h8l10 10-7 7L3 11zM7.5 8h.5",
  play: "M7 4.5v15L19 12z",
  stop: box(5, 5, 14, 14),
  power: "M12 3v9M7 6.5a8 8 0 1 0 10 0",
  pause: "M8 5v14M16 5v14",
  restart: "M19.5 9A8 8 0 1 0 20 13M20 4v5h-5",
  refresh: "M4.5 10a7.7 7.7 0 0 1 14.5-1M20 4v5h-5M19.5 14A7.7 7.7 0 0 1 5 15M4 20v-5h5",
  console: `${box(3, 4, 18, 16)}M7 9l3 3-3 3M13 15h4`,
  migrate: "M4 8h15l-4-4M20 16H5l4 4",
  clone: `${box(8, 8, 13, 13)}M4 16V6q0-2 2-2h10M14.5 12v5M12 14.5h5`,
  copy: `${box(8, 8, 13, 13)}M4 16V6q0-2 2-2h10`,
  snapshot: `M3 8h4l2-3h6l2 3h4v11H3z${ring(12, 13, 3)}`,
  backup: "M3 4h18v5H3zM5 9v11h14V9M10 13h4",
  shield: "M12 3l8 3v6c0 4-3 7.5-8 9-5-1.5-8-5-8-9V6z",
  heart: "M12 20l-7.5-7.5A4.8 4.8 0 0 1 12 6.5a4.8 4.8 0 0 1 7.5 6z",
  user: `${ring(12, 8, 4)}M4 21c1-8 15-8 16 0`,
  users: `${ring(9, 8, 3.5)}M2 20c1-7 13-7 14 0M16 4.5c3.5 1 3.5 6 0 7M19 15q2.5 1.5 3 5`,
  key: `${ring(7.5, 16, 4)}M10.5 13L20 3.5M16 7.5l3 3`,
  lock: `${box(5, 11, 14, 10)}M8 11V7a4 4 0 0 1 8 0v4`,
  plus: "M12 5v14M5 12h14",
  minus: "M5 12h14",
  edit: "M4 20l1-5L16 4l4 4L9 19zM14 6l4 4",
  trash: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13M10 11v5M14 11v5",
  upload: "M12 15V4M7 9l5-5 5 5M4 16v4h16v-4",
  download: "M12 4v11M7 10l5 5 5-5M4 16v4h16v-4",
  search: `${ring(10.5, 10.5, 6.5)}M15.5 15.5L21 21`,
  close: "M6 6l12 12M18 6L6 18",
  check: "M4 12.5l5.5 5.5L20 6.5",
  warning: "M12 3.5L22 20H2zM12 10v4M12 17v.2",
  info: `${DIAL}M12 11v5M12 7.8V8`,
  help: `${DIAL}M9.5 9.5a2.5 2.5 0 1 1 3.7 2.2q-1.2.7-1.2 1.8M12 16.5v.2`,
  more: `${ring(5, 12, 1)}${ring(12, 12, 1)}${ring(19, 12, 1)}`,
  "chevron-down": "M6 9l6 6 6-6",
  "chevron-right": "M9 6l6 6-6 6",
  external: "M14 4h6v6M20 4l-9 9M10 5H4v15h15v-6",
  file: "M6 3h8l5 5v13H6zM13 3v6h6",
  folder: "M3 5h6l2 3h10v11H3z",
  settings: `M3 7h10M19 7h2M3 17h2M11 17h10${ring(16, 7, 2.5)}${ring(8, 17, 2.5)}`,
  network: "M9 3h6v5H9zM3 16h6v5H3zM15 16h6v5h-6zM12 8v4M6 16v-4h12v4",
  cpu: `${box(6, 6, 12, 12)}M10 2v4M14 2v4M10 18v4M14 18v4M2 10h4M2 14h4M18 10h4M18 14h4`,
  memory: "M2 6h20v10H2zM7 10v2M12 10v2M17 10v2M5 16v3M10 16v3M14 16v3M19 16v3",
  disk: "M3 13l3-8h12l3 8v6H3zM3 13h18M17 16h.5",
  disc: `${DIAL}${ring(12, 12, 2.5)}`,
  cloud: "M7 19a4.5 4.5 0 0 1-.5-9 6 6 0 0 1 11.5 1 4 4 0 0 1-.5 8z",
  clock: `${DIAL}M12 7v5l3 2`,
  list: "M9 6h12M9 12h12M9 18h12M4 6h.5M4 12h.5M4 18h.5",
  sun: `${ring(12, 12, 4)}M12 2v2M12 20v2M2 12h2M20 12h2M5 5l1.5 1.5M19 5l-1.5 1.5M5 19l1.5-1.5M19 19l-1.5-1.5`,
  moon: "M20 14.5A8.5 8.5 0 1 1 9.5 4 7.5 7.5 0 0 0 20 14.5z",
  menu: "M4 6h16M4 12h16M4 18h16",
  logout: "M10 4H4v16h6M10 12h11M16 7l5 5-5 5",
  history: "M4.5 9A8 8 0 1 1 4 13M4 4v5h5M12 8v4l3 2",
  fullscreen: "M4 9V4h5M15 4h5v5M20 15v5h-5M9 20H4v-5",
  keyboard: `${box(2, 6, 20, 12)}M6 10h.5M10 10h.5M14 10h.5M18 10h.5M8 14h8`,
  wrench: "M16 3a5.5 5.5 0 0 0-5.5 7.5L3 18l3 3 7.5-7.5A5.5 5.5 0 0 0 21 8l-3.5 2.5-4-4z",
  undo: "M9 4L4 9l5 5M4 9h10a5.5 5.5 0 0 1 0 11h-4",
};

/** The name of an icon. */
export type IconName = keyof typeof PATHS;

/** A decorative icon in the color of its text. */
export function Icon({ name }: { name: IconName }) {
  return (
    <svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
      <path d={PATHS[name]} />
    </svg>
  );
}

/** Quorate's logo: three nodes, of which two are enough. */
export function Mark() {
  return (
    <svg class="mark" viewBox="0 0 24 24" aria-hidden="true">
      <path d="M12 5 L5 17 H19 Z" fill="none" stroke="currentColor" stroke-width="1.6" opacity=".45" />
      <circle cx="12" cy="5" r="3.4" fill="currentColor" />
      <circle cx="5" cy="17" r="3.4" fill="currentColor" />
      <circle cx="19" cy="17" r="2.6" fill="none" stroke="currentColor" stroke-width="1.6" />
    </svg>
  );
}
