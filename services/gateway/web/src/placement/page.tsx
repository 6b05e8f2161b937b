// The cluster's Placement tab.
import { Capacity } from "./capacity.js";
import { Options } from "./options.js";
import { Rebalance } from "./rebalance.js";

/** Failover capacity, rebalancing, and the options that govern both. */
export const Placement = () => (
  <div class="stack">
    <Capacity />
    <Rebalance />
    <Options />
  </div>
);
