// Bounded concurrency for bulk actions.

/** How much may run at once: in all, and for the items that share a key. */
export interface Limits<T> {
  total: number;
  perKey: number;
  key: (item: T) => string;
}

/** Runs `work`, which must not reject, for each item within the limits. Once `signal` aborts, no further item starts. */
export async function runBounded<T>(
  items: T[],
  limits: Limits<T>,
  work: (item: T) => Promise<void>,
  signal: AbortSignal,
): Promise<void> {
  const queues = new Map<string, T[]>();
  for (const item of [...items].reverse()) {
    const key = limits.key(item);
    const queue = queues.get(key) ?? [];
    queue.push(item);
    queues.set(key, queue);
  }
  // A lane is the right to run one item of its queue. Workers take turns at the lanes.
  const lanes = Array.from({ length: limits.perKey }, () => [...queues.values()].reverse()).flat();
  const worker = async () => {
    for (let lane = lanes.shift(); lane && !signal.aborted; lane = lanes.shift()) {
      const item = lane.pop();
      if (item === undefined) continue;
      await work(item);
      lanes.push(lane);
    }
  };
  await Promise.all(Array.from({ length: limits.total }, worker));
}
