// Muting and unmuting findings.
import { DiagnosticsService, type Finding, type Mute } from "../../gen/quorate/gateway/v1/diagnostics_pb.js";
import { client } from "../api/client.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import {
  Button,
  Card,
  CheckField,
  type Column,
  count,
  FormDialog,
  millis,
  openDialog,
  SelectField,
  Table,
  TextField,
  Time,
  useForm,
} from "../ui/index.js";

const HOURS = [1, 4, 24, 7 * 24, 30 * 24, 365 * 24].map((hours) => ({
  value: String(hours),
  label: hours < 24 ? count(hours, "hour") : count(hours / 24, "day"),
}));

const mayMute = () => can("/", "Sys.Modify");
const nameOf = ({ id, node, object }: Finding | Mute) => `${id}${object && ` of ${object}`}${node && ` on ${node}`}`;

interface Props {
  finding: Finding;
  changed: () => unknown;
}

function MuteDialog({ finding, changed, close }: Props & { close: () => void }) {
  const { id, node, object } = finding;
  const form = useForm({
    initial: { reason: "", hours: "24", anyNode: false },
    async submit({ reason, hours, anyNode }) {
      const duration = { seconds: BigInt(hours) * 3600n };
      await client(DiagnosticsService).muteFinding({
        id,
        node: anyNode ? "" : node,
        object,
        reason: reason.trim(),
        duration,
      });
      await changed();
    },
  });
  return (
    <FormDialog title="Mute finding" form={form} close={close} action="Mute">
      <p class="cluster-message">{nameOf(finding)} will cause no notification or alert until the mute expires.</p>
      <TextField form={form} name="reason" label="Reason" required />
      <SelectField form={form} name="hours" label="Expires after" options={HOURS} />
      {node && <CheckField form={form} name="anyNode" label="Mute it on all nodes" />}
    </FormDialog>
  );
}

/** Asks for a reason and an expiry, if the user may mute. */
export function MuteButton(props: Props) {
  if (!mayMute()) return null;
  const ask = () => openDialog((close) => <MuteDialog {...props} close={close} />);
  return (
    <Button small label={`Mute ${nameOf(props.finding)}`} disabled={readOnly.value} onClick={ask}>
      Mute
    </Button>
  );
}

/** All mutes, including those that match no finding at present. */
export function Mutes({ mutes, changed }: { mutes: Mute[]; changed: () => unknown }) {
  const unmute = ({ id, node, object }: Mute) =>
    client(DiagnosticsService).unmuteFinding({ id, node, object }).finally(changed);
  const columns: (Column<Mute> | false)[] = [
    { title: "Finding", cell: (mute) => <span class="cluster-message">{nameOf(mute)}</span> },
    { title: "Reason", cell: ({ reason }) => <span class="cluster-message">{reason}</span> },
    { title: "Muted by", optional: true, cell: ({ user }) => user },
    { title: "Expires", cell: ({ until }) => <Time ms={millis(until)} /> },
    mayMute() && {
      title: "Unmute",
      hideTitle: true,
      align: "right",
      cell: (mute) => (
        <Button small label={`Unmute ${nameOf(mute)}`} disabled={readOnly.value} onClick={() => unmute(mute)}>
          Unmute
        </Button>
      ),
    },
  ];
  return (
    <Card title="Mutes" flush>
      <Table label="Mutes" rows={mutes} rowKey={nameOf} columns={columns} wrap />
    </Card>
  );
}
