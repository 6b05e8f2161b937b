// The canvas of a chart. This module contains uPlot, so it is loaded on demand.
import uPlot from "uplot";

import type { Columns, Unit } from "./series.js";

/** What a plot needs from its chart. */
export interface PlotOptions {
  unit: Unit;
  /** One element per series, whose CSS color the series takes. */
  swatches: Element[];
  /** Whether each series is a limit, which is dashed and not filled. */
  limits: boolean[];
  /** Receives the index of the point under the cursor. */
  onCursor: (index: number | undefined) => void;
}

/** A plot on the page. */
export interface Plot {
  update(columns: Columns): void;
  destroy(): void;
}

const BINARY_STEPS = Array.from({ length: 56 }, (_, power) => 2 ** power);
const clock = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
const day = new Intl.DateTimeFormat(undefined, { day: "numeric", month: "short" });

/** Points without a neighbor, which a line would not show. */
function isolated(plot: uPlot, series: number): number[] {
  const values = Array.from(plot.data[series] ?? []);
  const has = (index: number) => typeof values[index] === "number";
  return values.flatMap((_, index) => (has(index) && !has(index - 1) && !has(index + 1) ? [index] : []));
}

/** Draws into `element`, and follows its size and the theme. */
export function draw(element: HTMLElement, columns: Columns, { unit, swatches, limits, onCursor }: PlotOptions): Plot {
  const size = () => ({ width: element.clientWidth, height: element.clientHeight });
  const axis: uPlot.Axis = {
    stroke: () => getComputedStyle(element).color,
    font: `11px ${getComputedStyle(element).fontFamily}`,
    ticks: { show: false },
    grid: { width: 1, stroke: () => getComputedStyle(element).borderTopColor },
  };
  const series = swatches.map((swatch, index): uPlot.Series => {
    const stroke = () => getComputedStyle(swatch).color;
    if (limits[index]) return { stroke, width: 1, dash: [4, 4], points: { show: false } };
    const fill = () => stroke().replace(/^rgb\((.*)\)$/, "rgba($1, 0.14)");
    return { stroke, fill, width: 1.5, points: { show: false, size: 5, fill: stroke, filter: isolated } };
  });
  const options: uPlot.Options = {
    ...size(),
    padding: [8, 14, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    scales: { y: { range: (_plot, _min, max) => [0, Math.max((max ?? 0) * 1.08, unit.floor)] } },
    axes: [
      {
        ...axis,
        size: 26,
        space: 64,
        values: (_plot, ticks, _axis, _space, step) =>
          ticks.map((tick) => (step < 86_400 ? clock : day).format(tick * 1000)),
      },
      {
        ...axis,
        size: 70,
        space: 28,
        values: (_plot, ticks) => ticks.map(unit.format),
        ...(unit.binary && { incrs: BINARY_STEPS }),
      },
    ],
    series: [{}, ...series],
    hooks: { setCursor: [(plot) => onCursor(plot.cursor.idx ?? undefined)] },
  };
  const plot = new uPlot(options, columns, element);
  const redraw = () => plot.redraw(true, true);
  const resized = new ResizeObserver(() => plot.setSize(size()));
  const themed = new MutationObserver(redraw);
  const scheme = matchMedia("(prefers-color-scheme: dark)");
  resized.observe(element);
  themed.observe(document.documentElement, { attributes: true });
  scheme.addEventListener("change", redraw);
  return {
    update: (next) => plot.setData(next),
    destroy() {
      resized.disconnect();
      themed.disconnect();
      scheme.removeEventListener("change", redraw);
      plot.destroy();
    },
  };
}
