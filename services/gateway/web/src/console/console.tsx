// The Console tab of a guest, and its pop-out window.
import { GuestService } from "../../gen/quorate/guest/v1/guest_pb.js";
import { client } from "../api/client.js";
import { canGuest } from "../state/permissions.js";
import { type GuestProps, guestFile, isContainer } from "../state/resources.js";
import { route } from "../state/router.js";
import { Empty, ErrorState, Loading, useQuery } from "../ui/index.js";
import { CONTAINER, choicesOf } from "./choices.js";
import { Screen } from "./screen.js";
import "./console.css";

function VmConsole({ guest }: GuestProps) {
  const { vmid } = guest;
  const load = async (signal: AbortSignal) =>
    choicesOf((await client(GuestService).getConfig({ vmid, current: true }, { signal })).entries);
  const query = useQuery(load, [vmid], { watch: guestFile(guest) });
  // A failed reload must not close the console.
  const choices = query.data;
  if (!choices) return query.error ? <ErrorState error={query.error} retry={query.reload} /> : <Loading />;
  const { tab, rest } = route.value;
  const choice = choices.find(({ value }) => value === tab || value === rest[0]) ?? choices[0];
  if (choice) return <Screen guest={guest} choice={choice} choices={choices} />;
  return (
    <Empty icon="console" title="This VM has no console">
      Add a display or a serial port in the Hardware tab, then restart the VM.
    </Empty>
  );
}

/** The console of a guest. */
export function GuestConsole({ guest }: GuestProps) {
  if (guest.template) {
    return (
      <Empty icon="template" title="A template has no console">
        Clone it to get a guest that can run.
      </Empty>
    );
  }
  if (!canGuest(guest, "VM.Console")) {
    return (
      <Empty icon="lock" title="No access to this console">
        You need the privilege VM.Console on this guest.
      </Empty>
    );
  }
  return isContainer(guest) ? (
    <Screen guest={guest} choice={CONTAINER} choices={[CONTAINER]} />
  ) : (
    <VmConsole guest={guest} />
  );
}
