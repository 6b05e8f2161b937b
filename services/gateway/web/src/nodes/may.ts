// Who may move guests on behalf of the whole cluster.
import { can } from "../state/permissions.js";

/** Whether the user may change the maintenance mode of nodes and apply a rebalancing. */
export const mayMoveGuests = (): boolean => ["Sys.Console", "VM.Audit", "VM.Migrate"].every((name) => can("/", name));
