/** The way from a form to the upload of an image. */
import type { Uploadable } from "../../storage/filenames.js";
import { Button, openDialog } from "../../ui/index.js";
import { mayUpload } from "./sources.js";

/** Opens the upload above the current dialog, which keeps its input. It is absent if the user cannot upload. */
export function UploadButton(props: { node: string; content: Uploadable; uploaded(volume: string): unknown }) {
  const { node, content, uploaded } = props;
  if (!mayUpload(node, content)) return null;
  const open = async () => {
    const { UploadDialog } = await import("../../storage/upload.js");
    openDialog((close) => <UploadDialog node={node} content={content} onClose={close} onDone={uploaded} />);
  };
  return (
    <Button icon="upload" onClick={open}>
      Upload…
    </Button>
  );
}
