// The usage history of guests, nodes and storages. All charts share one time range.
import "uplot/dist/uPlot.min.css";
import "./charts.css";

import { signal } from "@preact/signals";

import { Consolidation, type Point, Timeframe, UsageService } from "../../gen/quorate/usage/v1/usage_pb.js";
import { client } from "../api/client.js";
import { Card, ErrorState, list, Segmented, useQuery } from "../ui/index.js";
import { Chart } from "./chart.js";
import { type ChartSpec, GUEST, NODE, STORAGE } from "./series.js";

const TIMEFRAMES = {
  Hour: Timeframe.HOUR,
  Day: Timeframe.DAY,
  Week: Timeframe.WEEK,
  Month: Timeframe.MONTH,
  Year: Timeframe.YEAR,
};
const CONSOLIDATIONS = { Average: Consolidation.AVERAGE, Peak: Consolidation.MAX };
const range = signal<keyof typeof TIMEFRAMES>("Hour");
const mode = signal<keyof typeof CONSOLIDATIONS>("Average");

/** Nodes take a sample this often, in milliseconds. */
const SAMPLE = 10_000;

type Period = { timeframe: Timeframe; consolidation: Consolidation };
type Load = (
  period: Period,
  options: { signal: AbortSignal },
) => Promise<{ points: Point[]; unreachableNodes?: string[] }>;

const optionsOf = <K extends string>(table: Record<K, unknown>) =>
  (Object.keys(table) as K[]).map((value) => ({ value, label: value }));

function History({ charts, source, load }: { charts: ChartSpec[]; source: string; load: Load }) {
  const period = { timeframe: TIMEFRAMES[range.value], consolidation: CONSOLIDATIONS[mode.value] };
  const every = range.value === "Hour" ? SAMPLE : 6 * SAMPLE;
  const { data, error, reload } = useQuery((signal) => load(period, { signal }), [source, range.value, mode.value], {
    every,
  });
  const actions = (
    <div class="row">
      <Segmented
        label="Consolidation"
        value={mode.value}
        options={optionsOf(CONSOLIDATIONS)}
        onChange={(value) => (mode.value = value)}
      />
      <Segmented
        label="Time range"
        value={range.value}
        options={optionsOf(TIMEFRAMES)}
        onChange={(value) => (range.value = value)}
      />
    </div>
  );
  const missing = data?.unreachableNodes ?? [];
  return (
    <Card title="History" actions={actions}>
      {Boolean(error) && <ErrorState error={error} retry={reload} />}
      {(data || !error) && (
        <div class="charts">
          {charts.map((spec) => (
            <Chart key={spec.title} spec={spec} points={data?.points} />
          ))}
        </div>
      )}
      {missing.length > 0 && (
        <p class="muted">Any samples recorded on {list(missing)} are missing: there was no response.</p>
      )}
    </Card>
  );
}

/** CPU, memory, network and disk I/O of a guest, on whichever nodes it ran. */
export function GuestCharts({ vmid, node }: { vmid: number; node: string }) {
  return (
    <History
      charts={GUEST}
      source={`${vmid}`}
      load={(period, options) => client(UsageService, node).getGuestHistory({ vmid, ...period }, options)}
    />
  );
}

/** CPU, memory, load and network of a node. */
export function NodeCharts({ node }: { node: string }) {
  return (
    <History
      charts={NODE}
      source={node}
      load={(period, options) => client(UsageService, node).getNodeHistory(period, options)}
    />
  );
}

/** The used space of a storage, as one node saw it. */
export function StorageCharts({ node, storage }: { node: string; storage: string }) {
  const load: Load = (period, options) => client(UsageService, node).getStorageHistory({ storage, ...period }, options);
  return <History charts={STORAGE} source={`${node}/${storage}`} load={load} />;
}
