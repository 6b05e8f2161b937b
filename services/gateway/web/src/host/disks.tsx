// The physical disks of a node, with their SMART data.
import {
  type HostDisk,
  type Smart,
  type SmartAttribute,
  SmartHealth,
  SystemService,
} from "../../gen/quorate/system/v1/system_pb.js";
import { client } from "../api/client.js";
import {
  Button,
  bytes,
  Card,
  type Column,
  Dialog,
  Empty,
  KeyValues,
  Loaded,
  openDialog,
  Status,
  Table,
  type Tone,
  useQuery,
} from "../ui/index.js";
import { Reload, whileOnline } from "./parts.js";

const HEALTH: Partial<Record<SmartHealth, [Tone, string]>> = {
  [SmartHealth.PASSED]: ["good", "Passed"],
  [SmartHealth.FAILED]: ["bad", "Failed"],
  [SmartHealth.STANDBY]: ["off", "In standby"],
  [SmartHealth.UNSUPPORTED]: ["off", "Not supported"],
};

function Health({ smart }: { smart?: Smart }) {
  const [tone, text] = (smart && HEALTH[smart.health]) ?? ["warn", "Unknown"];
  return (
    <>
      <Status tone={tone}>{text}</Status>
      {smart?.detail && <div class="muted">{smart.detail}</div>}
    </>
  );
}

const amount = (value: number | undefined, unit: string) => (value === undefined ? "–" : `${value}${unit}`);
const modelOf = ({ vendor, model }: HostDisk) => `${vendor} ${model}`.trim() || "–";

function DiskDialog({ disk, close }: { disk: HostDisk; close: () => void }) {
  const { smart } = disk;
  const attributes = smart?.attributes ?? [];
  const isAta = attributes.some(({ id }) => id);
  const columns: (Column<SmartAttribute> | false)[] = [
    { title: "Attribute", cell: ({ id, name }) => (id ? `${id} ${name}` : name) },
    { title: "Raw", align: "right", cell: ({ raw }) => raw },
    isAta && { title: "Value", optional: true, align: "right", cell: ({ value }) => value },
    isAta && { title: "Worst", optional: true, align: "right", cell: ({ worst }) => worst },
    isAta && { title: "Threshold", optional: true, align: "right", cell: ({ threshold }) => threshold },
    isAta && {
      title: "Failed",
      cell: ({ whenFailed }) =>
        whenFailed && <Status tone={whenFailed === "now" ? "bad" : "warn"}>{whenFailed}</Status>,
    },
  ];
  const health = <Health smart={smart} />;
  return (
    <Dialog title={`Disk ${disk.path}`} close={close} wide>
      <KeyValues
        items={[
          ["Model", modelOf(disk)],
          ["Serial number", disk.serial || "–"],
          disk.wwn && ["WWN", disk.wwn],
          ["SMART", health],
          ["Temperature", amount(smart?.temperatureCelsius, " °C")],
          ["Life left", amount(smart?.lifeLeftPercent, "%")],
        ]}
      />
      {attributes.length > 0 && (
        <Table
          label="SMART attributes"
          rows={attributes}
          rowKey={({ id, name }) => `${id} ${name}`}
          columns={columns}
        />
      )}
    </Dialog>
  );
}

const show = (disk: HostDisk) => openDialog((close) => <DiskDialog disk={disk} close={close} />);

const COLUMNS: Column<HostDisk>[] = [
  { title: "Device", cell: ({ path }) => <strong>{path}</strong> },
  { title: "Type", optional: true, cell: ({ type }) => (type === "nvme" ? "NVMe" : type.toUpperCase()) },
  {
    title: "Size",
    optional: true,
    align: "right",
    cell: ({ sizeBytes }) => <span class="nowrap">{bytes(sizeBytes)}</span>,
  },
  { title: "Model", optional: true, cell: modelOf },
  { title: "Usage", optional: true, cell: ({ usage }) => usage || "–" },
  { title: "SMART", cell: ({ smart }) => <Health smart={smart} /> },
  { title: "Life left", optional: true, align: "right", cell: ({ smart }) => amount(smart?.lifeLeftPercent, "%") },
  {
    title: "Details",
    hideTitle: true,
    align: "right",
    cell: (disk) => (
      <Button small label={`Details of ${disk.path}`} onClick={() => show(disk)}>
        Details
      </Button>
    ),
  },
];

function Disks({ node }: { node: string }) {
  const query = useQuery((signal) => client(SystemService, node).listDisks({}, { signal }), []);
  return (
    <Card title="Disks" flush actions={<Reload query={query} />}>
      <Loaded query={query}>
        {({ disks }) =>
          !query.error && (
            <Table
              label="Disks"
              rows={disks}
              rowKey={({ path }) => path}
              columns={COLUMNS}
              onOpen={show}
              wrap
              empty={<Empty title="No physical disks" icon="disk" />}
            />
          )
        }
      </Loaded>
    </Card>
  );
}

/** The view. */
export const NodeDisks = whileOnline(Disks);
