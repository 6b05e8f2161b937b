// The action bar in a guest's header.
import { canGuest } from "../../state/permissions.js";
import { readOnly } from "../../state/quorum.js";
import type { GuestProps } from "../../state/resources.js";
import { tasks } from "../../tasks/store.js";
import { Button, Menu } from "../../ui/index.js";
import { mayRecover, moreItems, open, powerActions, powerItem } from "./menu.js";
import { runPower } from "./power.js";
import { GUEST_ERRORS, immobile, migrationOf, unchangeable } from "./rules.js";

/** Power, migration and the other actions, as far as the user may use them. */
export function GuestActions({ guest }: GuestProps) {
  const [main, ...others] = powerActions(guest);
  const more = moreItems(guest);
  const isMigrating = migrationOf(guest, tasks.value) !== undefined;
  return (
    <div class="row">
      {mayRecover(guest) && (
        <Button kind="primary" disabled={readOnly.value} onClick={() => open.recover(guest)}>
          Recover
        </Button>
      )}
      {main && (
        <Button
          kind={main.warning ? undefined : "primary"}
          icon={main.icon}
          disabled={main.obstacle(guest)}
          errors={GUEST_ERRORS}
          onClick={() => runPower(main, guest)}
        >
          {main.label}
        </Button>
      )}
      {others.length > 0 && <Menu label="Power" items={others.map((power) => powerItem(power, guest))} />}
      {guest.template && canGuest(guest, "VM.Clone") && (
        <Button kind="primary" icon="clone" disabled={unchangeable(guest)} onClick={() => open.clone(guest)}>
          Clone
        </Button>
      )}
      {canGuest(guest, "VM.Migrate") && (
        <Button
          icon="migrate"
          disabled={!isMigrating && immobile(guest)}
          onClick={() => (isMigrating ? open.migration : open.migrate)(guest)}
        >
          {isMigrating ? "Show migration" : "Migrate"}
        </Button>
      )}
      {more.length > 0 && <Menu label="More" items={more} />}
    </div>
  );
}
