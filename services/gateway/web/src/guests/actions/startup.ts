// The `startup` order of guests, for a selection that spans nodes.
import { parseProperties } from "../../api/properties.js";

/** Guests with the same place in the order. */
export interface Stage<T> {
  guests: T[];
  /** The longest `up` delay among them, in seconds. */
  up: number;
}

/** Groups guests by ascending order, those without one last. */
export function stagesOf<T>(guests: T[], startupOf: (guest: T) => string): Stage<T>[] {
  const stages = new Map<number, Stage<T>>();
  for (const guest of guests) {
    const options = parseProperties(startupOf(guest), "order");
    const order = /^\d+$/.test(options.get("order") ?? "") ? Number(options.get("order")) : Number.MAX_VALUE;
    const stage = stages.get(order) ?? { guests: [], up: 0 };
    stage.guests.push(guest);
    stage.up = Math.max(stage.up, Number(options.get("up")) || 0);
    stages.set(order, stage);
  }
  return [...stages].sort(([a], [b]) => a - b).map(([, stage]) => stage);
}
