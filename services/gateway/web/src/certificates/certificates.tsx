// The certificates that a node presents, and the cluster's CA.
import {
  type Certificate,
  CertificateService,
  Certificate_Kind as Kind,
} from "../../gen/quorate/cluster/v1/certificate_pb.js";
import { client } from "../api/client.js";
import { whileOnline } from "../host/parts.js";
import { can } from "../state/permissions.js";
import { readOnly } from "../state/quorum.js";
import {
  Advanced,
  Button,
  Card,
  confirm,
  KeyValues,
  Loaded,
  millis,
  openDialog,
  Status,
  useQuery,
  when,
} from "../ui/index.js";
import { OrderDialog } from "./order.js";
import { UploadDialog } from "./upload.js";

const TITLES: Partial<Record<Kind, string>> = {
  [Kind.AUTHORITY]: "Cluster CA",
  [Kind.NODE]: "Node certificate",
  [Kind.CUSTOM]: "Custom certificate",
  [Kind.FLOATING]: "Certificate of the floating address",
};

interface Props {
  node: string;
  certificate: Certificate;
  changed: () => unknown;
}

function DeleteButton({ node, certificate: { kind }, changed }: Props) {
  const floating = kind === Kind.FLOATING;
  if (!(floating || kind === Kind.CUSTOM) || !can(floating ? "/" : `/nodes/${node}`, "Sys.Modify")) return null;
  const api = client(CertificateService, node);
  const label = `Delete the custom certificate of ${floating ? "the floating address" : node}`;
  const ask = () =>
    confirm({
      title: `${label}?`,
      body: "Its key is deleted too, and ACME no longer renews it. Clients then get a node certificate, which they may not trust.",
      action: "Delete",
      danger: true,
      run: () => (floating ? api.deleteFloatingCertificate({}) : api.deleteCustomCertificate({})).finally(changed),
    });
  return (
    <Button small icon="trash" label={label} disabled={readOnly.value} onClick={ask}>
      Delete
    </Button>
  );
}

function CertificateCard(props: Props) {
  const { kind, filename, problem, subject, issuer, names, notAfter, publicKeyType, publicKeyBits, pem } =
    props.certificate;
  const state = <Status tone={problem ? "bad" : "good"}>{problem || "Valid"}</Status>;
  const fingerprint = <code>{props.certificate.fingerprint}</code>;
  return (
    <Card title={TITLES[kind] ?? filename} actions={<DeleteButton {...props} />}>
      <div class="stack">
        <KeyValues
          items={[
            ["State", state],
            notAfter && ["Expires", when(millis(notAfter))],
            names.length > 0 && ["Names", names.join(", ")],
            subject && ["Subject", subject],
            issuer && ["Issuer", issuer],
            publicKeyType && ["Key", publicKeyBits ? `${publicKeyType}, ${publicKeyBits} bits` : publicKeyType],
            pem ? ["SHA-256", fingerprint] : ["File", filename],
          ]}
        />
        {pem && (
          <Advanced title={filename}>
            <pre class="code">{pem}</pre>
          </Advanced>
        )}
      </div>
    </Card>
  );
}

function Certificates({ node }: { node: string }) {
  const query = useQuery((signal) => client(CertificateService, node).listCertificates({}, { signal }), [], {
    every: 15_000,
    watch: `nodes/${node}/pve`,
  });
  const shared = { node, changed: query.reload };
  const open = (Install: typeof UploadDialog) => () =>
    openDialog((close) => <Install {...shared} certificates={query.data?.certificates ?? []} close={close} />);
  const disabled = readOnly.value || !query.data;
  return (
    <div class="stack">
      {can(`/nodes/${node}`, "Sys.Modify") && (
        <div class="toolbar">
          <Button icon="upload" disabled={disabled} onClick={open(UploadDialog)}>
            Upload certificate
          </Button>
          <Button icon="lock" disabled={disabled} onClick={open(OrderDialog)}>
            Order with ACME
          </Button>
        </div>
      )}
      <Loaded query={query}>
        {({ certificates }) =>
          [...certificates].reverse().map((one) => <CertificateCard key={one.kind} certificate={one} {...shared} />)
        }
      </Loaded>
    </div>
  );
}

/** The view. */
export const NodeCertificates = whileOnline(Certificates);
