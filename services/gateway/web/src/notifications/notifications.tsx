// Notification targets, and the matchers that route messages to them.
import { type NotificationEntry as Entry, NotificationService } from "../../gen/quorate/cluster/v1/notification_pb.js";
import { client } from "../api/client.js";
import { isOn } from "../api/properties.js";
import { can, canAny } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import { session } from "../state/session.js";
import {
  Button,
  Card,
  type Column,
  confirm,
  count,
  Loaded,
  Menu,
  type MenuItem,
  openDialog,
  Status,
  Table,
  toast,
  useQuery,
} from "../ui/index.js";
import { EntryDialog, STALE } from "./entry-dialog.js";
import { TARGET_KINDS } from "./fields.js";

const PATH = "/mapping/notifications";
const api = client(NotificationService);
const setting = (entry: Entry, ...keys: string[]) => keys.flatMap((key) => entry.settings[key]?.values ?? []);
const isEnabled = (entry: Entry) => !isOn(setting(entry, "disable")[0]);

function State({ entry, unused }: { entry: Entry; unused: string | false }) {
  const { problem, queued, lastError } = entry;
  const waiting = `${count(queued, "message")} queued`;
  if (problem) return <Status tone="bad">Invalid: {problem}</Status>;
  if (!isEnabled(entry)) return <Status tone="off">Disabled</Status>;
  if (lastError) return <Status tone="bad">{`${waiting}: ${lastError}`}</Status>;
  if (queued) return <Status tone="busy">{waiting}</Status>;
  if (!unused && entry.kind === "sendmail" && entry.origin === "builtin")
    return <Status tone="off">Active only if root@pam has an address</Status>;
  return <Status tone={unused ? "warn" : "good"}>{unused || "Enabled"}</Status>;
}

function conditions(matcher: Entry): string {
  const text = setting(matcher, "match-severity", "match-field", "match-calendar").join(
    setting(matcher, "mode")[0] === "any" ? " or " : " and ",
  );
  if (isOn(setting(matcher, "invert-match")[0])) return text ? `All except: ${text}` : "Nothing";
  return text || "Everything";
}

async function test(name: string): Promise<void> {
  await api.testNotificationTarget({ name }, { timeoutMs: 30_000 });
  toast(`${name} accepted the test message.`);
}

const NAME: Column<Entry> = { title: "Name", cell: ({ name }) => <strong>{name}</strong> };
const COMMENT: Column<Entry> = {
  title: "Comment",
  optional: true,
  cell: (entry) => <span class="muted">{setting(entry, "comment")}</span>,
};
const MATCHER_COLUMNS: Column<Entry>[] = [
  NAME,
  { title: "Matches", optional: true, cell: conditions },
  { title: "Targets", cell: (entry) => setting(entry, "target").join(", ") || "–" },
  { title: "State", cell: (entry) => <State entry={entry} unused={!setting(entry, "target").length && "No target"} /> },
  COMMENT,
];

function targetColumns(matchers: Entry[]): (Column<Entry> | false)[] {
  const used = matchers.filter((one) => isEnabled(one) && !one.problem).flatMap((one) => setting(one, "target"));
  return [
    NAME,
    { title: "Type", optional: true, cell: ({ kind }) => TARGET_KINDS.get(kind) ?? kind },
    {
      title: "Destination",
      optional: true,
      cell: (entry) => setting(entry, "mailto", "mailto-user").join(", ") || setting(entry, "url", "server"),
    },
    {
      title: "State",
      cell: (entry) => <State entry={entry} unused={!used.includes(entry.name) && "No matcher uses it"} />,
    },
    COMMENT,
    canAny(PATH, "Mapping.Use", "Mapping.Modify") && {
      title: "Test",
      hideTitle: true,
      align: "right",
      cell: ({ name }) => (
        <Button small label={`Test ${name}`} onClick={() => test(name)}>
          Test
        </Button>
      ),
    },
  ];
}

function removeItem({ kind, name, origin }: Entry, digest: string, changed: () => unknown): MenuItem {
  if (origin === "builtin") return false;
  const effect =
    kind === "matcher"
      ? "Its targets no longer get the messages that it matches."
      : "Its settings and secrets are deleted.";
  const [action, body] =
    origin === "modified-builtin" ? ["Reset", "It returns to its built-in settings."] : ["Remove", effect];
  const run = () => api.deleteNotificationEntry({ kind, name, digest }).finally(changed);
  const ask = () => confirm({ title: `${action} ${name}?`, body, action, danger: true, errors: STALE, run });
  return { label: action, icon: "trash", danger: true, disabled: readOnly.value, run: ask };
}

function Entries({ entries, digest, changed }: { entries: Entry[]; digest: string; changed: () => unknown }) {
  const matchers = entries.filter(({ kind }) => kind === "matcher");
  const targets = entries.filter(({ kind }) => kind !== "matcher");
  const mayModify = can(PATH, "Mapping.Modify");
  const mayEditTargets = mayModify && canAny("/", "Sys.AccessNetwork", "Sys.Modify");
  const disabled = readOnly.value;
  const edit = (kind: string, entry?: Entry) => () =>
    openDialog((close) => (
      <EntryDialog {...{ kind, entry, digest, changed, close }} targets={targets.map(({ name }) => name)} />
    ));
  const menu = (entry: Entry): MenuItem[] => [
    (mayEditTargets || entry.kind === "matcher") && {
      label: "Edit",
      icon: "edit",
      disabled,
      run: edit(entry.kind, entry),
    },
    removeItem(entry, digest, changed),
  ];
  const table = { rowKey: ({ name }: Entry) => name, menu: mayModify ? menu : undefined, wrap: true };
  const kinds = [...TARGET_KINDS].map(([kind, label]) => ({ label, disabled, run: edit(kind) }));
  return (
    <>
      <Card
        title="Targets"
        flush
        actions={mayEditTargets && <Menu label="Add target" kind="primary" icon="plus" items={kinds} />}
      >
        <Table label="Targets" rows={targets} columns={targetColumns(matchers)} {...table} />
      </Card>
      <Card
        title="Matchers"
        flush
        actions={
          mayModify && (
            <Button icon="plus" disabled={disabled} onClick={edit("matcher")}>
              Add matcher
            </Button>
          )
        }
      >
        <Table label="Matchers" rows={matchers} columns={MATCHER_COLUMNS} {...table} />
      </Card>
      <p class="muted">
        Each node delivers its own messages. The tests and queues on this page are those of {session.value?.node}.
      </p>
    </>
  );
}

/** The view. */
export function Notifications() {
  const query = useQuery((signal) => api.listNotificationEntries({}, { signal }), [], {
    every: 5000,
    watch: "notifications.cfg",
  });
  return (
    <div class="stack">
      <Loaded query={query}>{(list) => <Entries {...list} changed={query.reload} />}</Loaded>
    </div>
  );
}
