// The charts of each kind of resource, and their data.
import type { Point } from "../../gen/quorate/usage/v1/usage_pb.js";
import { bytes, millis } from "../ui/format.js";

/** How values are scaled and printed. */
export interface Unit {
  format: (value: number) => string;
  /** The lowest top of the axis, so that noise stays flat. */
  floor: number;
  /** Whether ticks are powers of two. */
  binary?: true;
}

/** A chart: its series by their keys in `Point.values`. A `limit` is a capacity, not a measurement. */
export interface ChartSpec {
  title: string;
  unit: Unit;
  series: { key: string; label: string; limit?: true }[];
}

/** Times in seconds, then the values of each series; `null` is a gap. */
export type Columns = [number[], ...(number | null)[][]];

const SHARE: Unit = { format: (value) => `${Number((value * 100).toFixed(1))}%`, floor: 0.05 };
const SIZE: Unit = { format: bytes, floor: 1 << 20, binary: true };
const RATE: Unit = { format: (value) => `${bytes(value)}/s`, floor: 1 << 10, binary: true };
const NUMBER: Unit = { format: (value) => String(Number(value.toFixed(2))), floor: 1 };

const usage = (title: string, used: string, total: string): ChartSpec => ({
  title,
  unit: SIZE,
  series: [
    { key: used, label: "Used" },
    { key: total, label: "Total", limit: true },
  ],
});
const pair = (title: string, unit: Unit, labels: Record<string, string>): ChartSpec => ({
  title,
  unit,
  series: Object.entries(labels).map(([key, label]) => ({ key, label })),
});
const NETWORK = pair("Network", RATE, { netin: "In", netout: "Out" });

/** The charts of a guest. */
export const GUEST = [
  pair("CPU", SHARE, { cpu: "Used" }),
  usage("Memory", "mem", "maxmem"),
  NETWORK,
  pair("Disk I/O", RATE, { diskread: "Read", diskwrite: "Write" }),
];

/** The charts of a node. */
export const NODE = [
  pair("CPU", SHARE, { cpu: "Used", iowait: "I/O wait" }),
  usage("Memory", "memused", "memtotal"),
  pair("Load average", NUMBER, { loadavg: "1 min" }),
  NETWORK,
];

/** The chart of a storage. */
export const STORAGE = [usage("Space", "used", "total")];

/** The data of a chart. */
export function columnsOf(points: Point[], spec: ChartSpec): Columns {
  return [
    points.map(({ time }) => millis(time) / 1000),
    ...spec.series.map(({ key }) => points.map(({ values }) => values[key] ?? null)),
  ];
}

/** The latest, mean and highest value of a series; `undefined` if it has none. */
export function summarize(values: (number | null)[]): { latest: number; mean: number; peak: number } | undefined {
  const known = values.filter((value) => value !== null);
  const latest = known.at(-1);
  if (latest === undefined) return undefined;
  return { latest, mean: known.reduce((sum, value) => sum + value, 0) / known.length, peak: Math.max(...known) };
}
