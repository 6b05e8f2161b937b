// One chart: a legend with the latest values or those under the cursor, the plot, and a summary for screen readers.
import { useEffect, useMemo, useRef, useState } from "preact/hooks";

import type { Point } from "../../gen/quorate/usage/v1/usage_pb.js";
import { ErrorState, useQuery, when } from "../ui/index.js";
import type { Plot } from "./plot.js";
import { type ChartSpec, columnsOf, summarize } from "./series.js";

/** A chart of `points`, which are `undefined` while they load. */
export function Chart({ spec, points }: { spec: ChartSpec; points: Point[] | undefined }) {
  const legend = useRef<HTMLUListElement>(null);
  const area = useRef<HTMLDivElement>(null);
  const plot = useRef<Plot | undefined>(undefined);
  const [cursor, setCursor] = useState<number>();
  const library = useQuery(() => import("./plot.js"), []);
  const columns = useMemo(() => columnsOf(points ?? [], spec), [points, spec]);
  const [times, ...values] = columns;
  const { format } = spec.unit;
  const summaries = values.map(summarize);
  const hasData = summaries.some(Boolean);

  useEffect(() => {
    if (!library.data || !area.current || !hasData) return;
    const swatches = [...(legend.current?.querySelectorAll("i") ?? [])];
    const limits = spec.series.map(({ limit }) => Boolean(limit));
    plot.current = library.data.draw(area.current, columns, { unit: spec.unit, swatches, limits, onCursor: setCursor });
    return () => {
      plot.current?.destroy();
      plot.current = undefined;
    };
  }, [library.data, hasData, spec]);
  useEffect(() => plot.current?.update(columns), [columns]);

  const description = spec.series.map(({ label, limit }, index) => {
    const summary = summaries[index];
    if (!summary) return `${label}: no data.`;
    return limit
      ? `${label}: ${format(summary.latest)}.`
      : `${label}: latest ${format(summary.latest)}, average ${format(summary.mean)}, peak ${format(summary.peak)}.`;
  });
  const time = cursor === undefined ? undefined : times[cursor];
  return (
    <div class="chart">
      <header>
        <strong>{spec.title}</strong>
        {time !== undefined && <span class="muted">{when(time * 1000)}</span>}
        <ul ref={legend}>
          {spec.series.map(({ key, label, limit }, index) => {
            const value = cursor === undefined ? summaries[index]?.latest : values[index]?.[cursor];
            return (
              <li key={key}>
                <i class={limit ? "chart-limit" : `chart-series-${index + 1}`} />
                <span class="muted">{label}</span> {typeof value === "number" ? format(value) : "–"}
              </li>
            );
          })}
        </ul>
      </header>
      {hasData && !library.error ? (
        <div
          key="plot"
          ref={area}
          class="chart-area"
          role="img"
          aria-label={`${spec.title}. ${description.join(" ")}`}
        />
      ) : (
        <div key="blank" class="chart-area chart-blank">
          {library.error ? (
            <ErrorState error={library.error} retry={library.reload} />
          ) : points ? (
            "No samples in this period"
          ) : (
            "Loading…"
          )}
        </div>
      )}
    </div>
  );
}
