// The page of one task.
import { Page } from "../shell/page.js";
import { href } from "../state/router.js";
import { Button, Copy } from "../ui/index.js";
import { guestOfTask, parseUpid } from "./guest.js";
import { TaskLog, upidTitle } from "./log.js";

/** A task's log, with a link to its guest. */
export function TaskPage({ upid }: { upid: string }) {
  const guest = guestOfTask(parseUpid(upid));
  const actions = (
    <>
      {guest && <Button href={href.guest(guest.vmid)}>Show guest</Button>}
      <Button href={href.cluster("tasks")}>All tasks</Button>
    </>
  );
  return (
    <Page fill icon="list" title={upidTitle(upid)} actions={actions} help="guide/monitoring.md#tasks">
      <TaskLog upid={upid} />
      <Copy text={upid} />
    </Page>
  );
}
