// Uploading a custom certificate and its key.
import { useState } from "preact/hooks";

import { CertificateService } from "../../gen/quorate/cluster/v1/certificate_pb.js";
import { client } from "../api/client.js";
import { Field, FormDialog, TextArea, toast, useForm } from "../ui/index.js";
import { hasCustom, type InstallProps, OwnerField } from "./owner.js";

const PEM_BYTES_MAX = 64 << 10;

function PemFile({ label, loaded }: { label: string; loaded: (text: string) => void }) {
  const [error, setError] = useState("");
  const read = (file?: File) => {
    if (file && file.size > PEM_BYTES_MAX) return setError("The file exceeds 64 KiB. Select a PEM file.");
    setError("");
    file?.text().then(loaded, () => setError("The file cannot be read."));
  };
  return (
    <Field label={label} error={error}>
      {(attributes) => <input {...attributes} type="file" onChange={(event) => read(event.currentTarget.files?.[0])} />}
    </Field>
  );
}

/** Takes files or pasted text. It keeps no draft, because of the key. */
export function UploadDialog(props: InstallProps) {
  const form = useForm({
    initial: { owner: "node", certificates: "", key: "" },
    errors: { CERTIFICATE_EXISTS: "A certificate was installed in the meantime. Close this dialog, and review it." },
    async submit({ owner, certificates, key }) {
      const api = client(CertificateService, props.node);
      const upload = { certificates, key: key.trim(), force: hasCustom(props, owner) };
      await (owner === "floating" ? api.setFloatingCertificate({ upload }) : api.setCustomCertificate({ upload }));
      toast("New connections get the certificate. Reload this page if it stops responding.");
      await props.changed();
    },
  });
  return (
    <FormDialog title="Upload certificate" form={form} close={props.close} action="Upload" wide>
      <OwnerField form={form} {...props} />
      <PemFile label="Certificate file" loaded={(text) => form.set("certificates", text)} />
      <TextArea
        form={form}
        name="certificates"
        label="Certificate chain"
        hint="PEM: the server's certificate, then any intermediate ones"
        mono
        required
      />
      <PemFile label="Key file" loaded={(text) => form.set("key", text)} />
      <TextArea
        form={form}
        name="key"
        label="Private key"
        hint="Unencrypted PEM. If empty, the key in the chain is used, or else the stored one."
        mono
      />
    </FormDialog>
  );
}
